//! One virtual machine: its devices, its output, its end.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::{
    arch::Arch,
    files, host,
    test::debian::{initramfs::Ramdisk, kernel_cache::Kernel},
};

/// What it takes to mount the host's file system; the rest is loaded from there.
const MODULES: [&str; 4] = ["virtio_pci", "9pnet_virtio", "9p", "overlay"];
/// All that a guest for arm64 needs.
const ARM_MODULES: [&str; 6] = [
    "virtio_mmio",
    "virtio_console",
    "veth",
    "bridge",
    "sch_ingress",
    "cls_bpf",
];

/// The kernel's command line. Hardening is costly to emulate: at a random address, QEMU translates a
/// program anew for each start.
const PARAMETERS: &str = "quiet panic=-1 oops=panic mitigations=off init_on_alloc=0 norandmaps";

/// After so long without a line a guest counts as hanging. The longest silence is that of
/// a case that loads programs: minutes on a busy machine.
const SILENCE: Duration = Duration::from_secs(400);
/// How long a guest may take in all: four times what every case takes alone, as three run side by
/// side.
const PATIENCE: Duration = Duration::from_secs(7200);
/// How often a kernel is booted until it comes to its first program.
const BOOTS: u32 = 3;
/// Lines of the guest's console that are shown where it fails.
const CONSOLE: usize = 40;

/// What a guest is to do.
pub(super) struct Job {
    pub(super) script: String,
    /// What a guest for arm64 needs in its RAM disk, and where.
    pub(super) copies: Vec<(PathBuf, &'static str)>,
}

/// Boots a kernel, runs the job, and hands on each line of what it prints; fails unless the guest
/// comes to its end with all programs successful, and shows the end of the console then.
pub(super) fn run(kernel: &Kernel, job: &Job, line: &mut dyn FnMut(&str)) -> Result<()> {
    let name = format!("kernel-{}", kernel.series.name);
    let file = |end: &str| host::target().join("xtask").join(format!("{name}{end}"));
    let (disk, console, said) = (file(".cpio"), file(".log"), file("-qemu.log"));
    let (init, modules, mut qemu) = match kernel.series.arch {
        Arch::Amd64 => (include_str!("init.sh"), &MODULES[..], pc()),
        Arch::Arm64 => (include_str!("arm64.sh"), &ARM_MODULES[..], board()),
    };
    let ramdisk = Ramdisk {
        init,
        modules,
        copies: &job.copies,
        files: &[
            ("guest.sh", include_str!("guest.sh")),
            ("job.sh", &job.script),
        ],
    };
    ramdisk.write(&disk, kernel)?;
    let log = File::create(&said).with_context(|| format!("cannot write {}", said.display()))?;
    equip(&mut qemu, kernel, &disk, &console);
    qemu.stderr(log);
    let mut boots = 0;
    let outcome = loop {
        let mut silent = true;
        let outcome = watch(&mut qemu, &mut |text| {
            silent = false;
            line(text);
        });
        boots += 1;
        if !silent || outcome.is_err() || boots == BOOTS {
            break outcome;
        }
        // QEMU may emulate code while the kernel patches it, which ends in an Oops at once.
        eprintln!("kernel {} has not booted; again", kernel.release);
    };
    if matches!(outcome, Ok(true)) {
        return Ok(());
    }
    for (what, path) in [
        ("QEMU's own words", said),
        ("the end of the guest's console", console),
    ] {
        let lines = files::last_lines(&path, CONSOLE).join("\n  ");
        eprintln!("---- {what}, {}\n  {lines}", path.display());
    }
    outcome?;
    bail!("the guest has not come to its end with all programs successful")
}

/// The hub of each network card, which has the card's number at the end of its address.
const HUBS: [u8; 4] = [0, 0, 1, 1];

/// What all machines have: among it two lines, for the kernel and for the tests.
fn equip(qemu: &mut Command, kernel: &Kernel, disk: &Path, console: &Path) {
    qemu.args(["-nodefaults", "-no-user-config", "-no-reboot"])
        .args(["-display", "none", "-monitor", "none"])
        .args(["-m", "2G"])
        // In software, so that it is the same on every machine.
        .args(["-accel", "tcg,thread=multi"])
        .args(["-serial", &format!("file:{}", console.display())])
        .args(["-chardev", "stdio,id=tests", "-kernel"])
        .arg(kernel.image())
        .arg("-initrd")
        .arg(disk)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
}

/// A machine with the processor of a Raspberry Pi 5.
fn board() -> Command {
    let mut qemu = Command::new("qemu-system-aarch64");
    qemu.args(["-machine", "virt", "-cpu", "cortex-a76", "-smp", "2"])
        .args(["-device", "virtio-serial-device"])
        .args(["-device", "virtconsole,chardev=tests"])
        .args(["-append", &format!("console=ttyAMA0 {PARAMETERS}")]);
    qemu
}

/// A machine with the host's file system to read, and two network cards on each of two hubs of their
/// own.
fn pc() -> Command {
    let mut qemu = Command::new("qemu-system-x86_64");
    // Newer models are slower to emulate. A second processor would spin while the first has no core.
    qemu.args(["-machine", "q35", "-cpu", "Nehalem", "-smp", "1"])
        .args(["-device", "isa-serial,chardev=tests,index=1"])
        .args(["-append", &format!("console=ttyS0 {PARAMETERS}")])
        .args([
            "-virtfs",
            "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
        ]);
    for (card, hub) in HUBS.iter().enumerate() {
        qemu.args(["-netdev", &format!("hubport,hubid={hub},id=net{card}")]);
        qemu.args([
            "-device",
            // No code to boot from the network: its package may not be there.
            &format!("virtio-net-pci,netdev=net{card},mac=52:54:00:6e:61:0{card},romfile="),
        ]);
    }
    qemu
}

/// Runs the machine to its end; true where the script says that all went well.
fn watch(qemu: &mut Command, line: &mut dyn FnMut(&str)) -> Result<bool> {
    let mut guest = qemu
        .spawn()
        .context("cannot run QEMU; `cargo xtask setup` installs it")?;
    let outcome = follow(&mut guest, Instant::now() + PATIENCE, line);
    if outcome.is_err() {
        // One that has ended by now need not be killed.
        let _ = guest.kill();
    }
    let status = guest.wait().context("cannot wait for QEMU")?;
    let success = outcome?;
    if !status.success() {
        bail!("QEMU failed: {status}");
    }
    Ok(success)
}

/// Reads the guest's output to its end.
fn follow(guest: &mut Child, deadline: Instant, line: &mut dyn FnMut(&str)) -> Result<bool> {
    let output = guest.stdout.take().context("QEMU has no output")?;
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || read(output, &sender));
    let mut success = false;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match lines.recv_timeout(left.min(SILENCE)) {
            Ok(text) => {
                success |= text == "guest: done 0";
                line(&text);
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(success),
            Err(RecvTimeoutError::Timeout) => {
                bail!(
                    "the guest hangs: silent for {} s, or not at its end after {} s",
                    SILENCE.as_secs(),
                    PATIENCE.as_secs()
                )
            }
        }
    }
}

fn read(output: impl Read, sender: &mpsc::Sender<String>) {
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        // A terminal ends lines with two characters.
        let text = String::from_utf8_lossy(&line);
        if sender.send(text.trim_end_matches('\r').to_owned()).is_err() {
            return;
        }
    }
}
