//! Runs one QEMU guest: configures its devices, streams its output, and detects a hang or failure.

use std::{
    env,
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
    test::debian::{initramfs::Initramfs, kernel_cache::Kernel},
};

/// The kernel modules that an x86-64 guest needs to mount the host's file system. It loads all
/// other modules from that mount.
const AMD64_MODULES: [&str; 4] = ["virtio_pci", "9pnet_virtio", "9p", "overlay"];
/// All kernel modules that an arm64 guest needs.
const ARM64_MODULES: [&str; 6] = [
    "virtio_mmio",
    "virtio_console",
    "veth",
    "bridge",
    "sch_ingress",
    "cls_bpf",
];

/// The guest's kernel command line. Hardening is disabled because it is slow to emulate: with
/// address randomisation, QEMU translates a binary again each time it starts.
const KERNEL_CMDLINE: &str = "quiet panic=-1 oops=panic mitigations=off init_on_alloc=0 norandmaps";

/// The time without output after which a guest counts as hung. A test that loads eBPF programs can
/// be silent for minutes on a busy machine.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(400);
/// The limit on a guest's total run time. It is four times the duration of all cases in a single
/// guest, because three guests run in parallel.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(7200);
/// The maximum number of boot attempts for a guest that exits without producing any output.
const MAX_BOOT_ATTEMPTS: u32 = 3;
/// The number of lines shown from the guest's console and from QEMU's log after a failure.
const LOG_LINES_ON_FAILURE: usize = 40;

/// The script that a guest runs, and the files that the script needs.
pub(super) struct GuestJob {
    pub(super) script: String,
    /// Host files to copy into the initramfs, as pairs of host path and destination. Only arm64
    /// guests use this.
    pub(super) host_files: Vec<(PathBuf, &'static str)>,
}

/// Boots `kernel`, runs `job`, and passes each output line to `on_line`. Unless the job finishes
/// with every command successful, prints the end of the console log and fails.
pub(super) fn run_job_in_qemu_guest(
    kernel: &Kernel,
    job: &GuestJob,
    on_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let name = format!("kernel-{}", kernel.series.name);
    let file = |suffix: &str| {
        host::target_dir()
            .join("xtask")
            .join(format!("{name}{suffix}"))
    };
    let (initramfs_path, console, qemu_log) = (file(".cpio"), file(".log"), file("-qemu.log"));
    let (init, modules, mut qemu) = match kernel.series.arch {
        Arch::Amd64 => (
            include_str!("init.sh"),
            &AMD64_MODULES[..],
            amd64_qemu_command(),
        ),
        Arch::Arm64 => (
            include_str!("arm64.sh"),
            &ARM64_MODULES[..],
            arm64_qemu_command(),
        ),
    };
    let initramfs = Initramfs {
        init_script: init,
        modules,
        host_files: &job.host_files,
        text_files: &[
            ("guest.sh", include_str!("guest.sh")),
            ("job.sh", &job.script),
        ],
    };
    initramfs.write_archive(&initramfs_path, kernel)?;
    let log =
        File::create(&qemu_log).with_context(|| format!("cannot write {}", qemu_log.display()))?;
    add_common_qemu_args(&mut qemu, kernel, &initramfs_path, &console);
    qemu.stderr(log);
    let mut boots = 0;
    let result = loop {
        let mut silent = true;
        let result = run_qemu(&mut qemu, &mut |text| {
            silent = false;
            on_line(text);
        });
        boots += 1;
        if !silent || result.is_err() || boots == MAX_BOOT_ATTEMPTS {
            break result;
        }
        // QEMU may execute code while the booting kernel patches it, which causes an immediate
        // Oops.
        eprintln!("kernel {} failed to boot; retrying", kernel.release);
    };
    if matches!(result, Ok(true)) {
        return Ok(());
    }
    for (title, path) in [
        ("QEMU's error output", qemu_log),
        ("the end of the guest's console", console),
    ] {
        let lines = files::last_lines(&path, LOG_LINES_ON_FAILURE).join("\n  ");
        eprintln!("---- {title}, {}\n  {lines}", path.display());
    }
    result?;
    bail!("the guest did not finish, or one of its commands failed")
}

/// The QEMU hub that each NIC connects to, indexed by NIC number. That number is also the last
/// digit of the NIC's MAC address.
const NIC_HUBS: [u8; 7] = [0, 0, 1, 1, 2, 2, 2];

/// The number of possible CPUs of an x86-64 guest, unless `NARU_POSSIBLE_CPUS` sets it. The kernel
/// allocates per-CPU maps for all of them, although only one is online.
const DEFAULT_POSSIBLE_CPUS: &str = "4";

/// Adds the QEMU arguments that both architectures share, including two serial channels: one for
/// the kernel console and one for test output.
fn add_common_qemu_args(
    qemu: &mut Command,
    kernel: &Kernel,
    initramfs_path: &Path,
    console: &Path,
) {
    qemu.args(["-nodefaults", "-no-user-config", "-no-reboot"])
        .args(["-display", "none", "-monitor", "none"])
        .args(["-m", "2G"])
        // Uses software emulation, so that the guest behaves the same on every host.
        .args(["-accel", "tcg,thread=multi"])
        .args(["-serial", &format!("file:{}", console.display())])
        .args(["-chardev", "stdio,id=tests", "-kernel"])
        .arg(kernel.image_path())
        .arg("-initrd")
        .arg(initramfs_path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
}

/// Returns the QEMU command for an arm64 guest with the CPU of a Raspberry Pi 5.
fn arm64_qemu_command() -> Command {
    let mut qemu = Command::new("qemu-system-aarch64");
    qemu.args(["-machine", "virt", "-cpu", "cortex-a76", "-smp", "2"])
        .args(["-device", "virtio-serial-device"])
        .args(["-device", "virtconsole,chardev=tests"])
        .args(["-append", &format!("console=ttyAMA0 {KERNEL_CMDLINE}")]);
    qemu
}

/// Returns the QEMU command for an x86-64 guest. It has read-only access to the host's file system,
/// and NICs on three isolated hubs.
fn amd64_qemu_command() -> Command {
    let mut qemu = Command::new("qemu-system-x86_64");
    let possible_cpus = env::var("NARU_POSSIBLE_CPUS");
    let possible_cpus = possible_cpus.as_deref().unwrap_or(DEFAULT_POSSIBLE_CPUS);
    // Newer CPU models are slower to emulate. A second online vCPU would spin while the host has
    // descheduled the first. It is present, because new kernels count no absent CPU of QEMU as
    // possible.
    let cmdline = format!("console=ttyS0 maxcpus=1 {KERNEL_CMDLINE}");
    qemu.args(["-machine", "q35", "-cpu", "Nehalem"])
        .args(["-smp", &format!("2,maxcpus={possible_cpus}")])
        .args(["-device", "isa-serial,chardev=tests,index=1"])
        .args(["-append", &cmdline])
        .args([
            "-virtfs",
            "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
        ]);
    for (nic, hub) in NIC_HUBS.iter().enumerate() {
        qemu.args(["-netdev", &format!("hubport,hubid={hub},id=net{nic}")]);
        qemu.args([
            "-device",
            // Disables the network boot ROM, whose package may not be installed.
            &format!("virtio-net-pci,netdev=net{nic},mac=52:54:00:6e:61:0{nic},romfile="),
        ]);
    }
    qemu
}

/// Runs QEMU until it exits, and kills it if the guest hangs. Returns whether the guest's script
/// reported success.
fn run_qemu(qemu: &mut Command, on_line: &mut dyn FnMut(&str)) -> Result<bool> {
    let mut guest = qemu
        .spawn()
        .context("cannot run QEMU; `cargo xtask setup --all` installs it")?;
    let result = read_guest_output(&mut guest, Instant::now() + TOTAL_TIMEOUT, on_line);
    if result.is_err() {
        // `kill` may fail if QEMU has already exited, which is harmless.
        let _ = guest.kill();
    }
    let status = guest.wait().context("cannot wait for QEMU")?;
    let success = result?;
    if !status.success() {
        bail!("QEMU failed: {status}");
    }
    Ok(success)
}

/// Passes each line of the guest's output to `on_line` until the output ends. Returns whether the
/// script reported success, or fails on a timeout.
fn read_guest_output(
    guest: &mut Child,
    deadline: Instant,
    on_line: &mut dyn FnMut(&str),
) -> Result<bool> {
    let output = guest.stdout.take().context("QEMU has no output")?;
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || forward_lines(output, &sender));
    let mut success = false;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match lines.recv_timeout(remaining.min(OUTPUT_TIMEOUT)) {
            Ok(text) => {
                success |= text == "guest: done 0";
                on_line(&text);
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(success),
            Err(RecvTimeoutError::Timeout) => {
                bail!(
                    "the guest hangs: no output for {} s, or not finished after {} s",
                    OUTPUT_TIMEOUT.as_secs(),
                    TOTAL_TIMEOUT.as_secs()
                )
            }
        }
    }
}

fn forward_lines(output: impl Read, sender: &mpsc::Sender<String>) {
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        // The serial terminal ends lines with CR LF.
        let text = String::from_utf8_lossy(&line);
        if sender.send(text.trim_end_matches('\r').to_owned()).is_err() {
            return;
        }
    }
}
