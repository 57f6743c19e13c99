//! Starts a QEMU virtual machine and runs shell commands in it.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use naru_lab::{retry_until_ok, testbed::Machine};

use crate::hub::HubPort;

/// The systemd units that are masked to speed up booting. Each takes a second or more while all VMs
/// boot at once. udev is not needed, because the initramfs loads the drivers.
const MASKED_UNITS: [&str; 12] = [
    "apparmor.service",
    "containerd.service",
    "docker.service",
    "docker.socket",
    "systemd-udev-trigger.service",
    "systemd-binfmt.service",
    "getty.target",
    "serial-getty@ttyS0.service",
    "dev-hugepages.mount",
    "dev-mqueue.mount",
    "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount",
];

/// The time allowed for a VM to boot, alongside three other VMs on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// The time allowed for a command in a VM. Starting an agent is by far the slowest command: the BPF
/// verifier processes a million instructions on an emulated CPU.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of console lines that are shown when a VM fails to boot or a command times out.
const CONSOLE_TAIL_LINES: usize = 30;

/// A QEMU virtual machine, which runs until it is killed or dropped.
pub(crate) struct Guest {
    pub(crate) machine: Machine,
    /// The MAC address of the VM's LAN interface.
    pub(crate) mac: String,
    process: Mutex<Option<Child>>,
    channel: Mutex<CommandChannel>,
    console_log: PathBuf,
}

/// The virtio-serial connection to the program in the VM that executes commands.
struct CommandChannel {
    stream: UnixStream,
    /// Received bytes that have not been returned as a line yet.
    read_buffer: Vec<u8>,
    /// The number of commands sent so far, used to make each command's end marker unique.
    commands_sent: u32,
}

/// Returns the path in an environment variable that `cargo xtask test vm` sets.
fn path_from_env(variable: &str) -> PathBuf {
    let path = env::var_os(variable);
    PathBuf::from(path.unwrap_or_else(|| panic!("{variable} is not set: cargo xtask test vm")))
}

// === impl Guest ===

impl Drop for Guest {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Guest {
    /// Starts a VM. The CPU is emulated, so that the test behaves the same on every host. The first
    /// NIC is isolated and has the same address in every VM, like Vagrant's NAT interface. The
    /// second NIC is on the LAN, and its model differs between the nodes.
    pub(crate) fn start(machine: &Machine, number: usize, hub_port: &HubPort, dir: &Path) -> Self {
        let console = path_from_env("NARU_VM_LOGS").join(format!("{}.log", machine.name));
        let qemu_log = File::create(console.with_extension("qemu.log")).expect("QEMU's log");
        let mac = format!("52:54:00:6e:61:{:02x}", 0x10 + number);
        let control = dir.join(format!("control{number}"));
        // `--pdeathsig` kills QEMU when this process exits, for whatever reason.
        let mut qemu = Command::new("setpriv");
        let qemu_with_igb = env::var_os("NARU_VM_QEMU_WITH_IGB");
        let card = match (number, &qemu_with_igb) {
            (0, _) => "e1000e",
            (1, Some(_)) => "igb",
            _ => "virtio-net-pci",
        };
        qemu.args(["--pdeathsig", "KILL"]);
        qemu.arg(qemu_with_igb.unwrap_or_else(|| "qemu-system-x86_64".into()));
        let mut add_args = |words: &str| _ = qemu.args(words.split(' '));
        add_args("-nodefaults -no-user-config -display none");
        // With ERMS or FSRM the kernel copies and clears memory by `rep movsb` and `rep stosb`, which QEMU
        // emulates byte by byte. The verifier then takes three times as long.
        add_args("-machine q35 -cpu max,erms=off,fsrm=off -smp 1 -m 768");
        // Limit the translation cache to 256 MiB, instead of the default 1 GiB for each VM.
        add_args("-accel tcg,tb-size=256");
        add_args("-netdev user,id=out,restrict=on -device virtio-net-pci,netdev=out,romfile=");
        let (vm_socket, hub_socket) = (hub_port.vm_socket.display(), hub_port.hub_socket.display());
        add_args(&format!(
            "-netdev dgram,id=lan,local.type=unix,local.path={vm_socket},remote.type=unix,remote.path={hub_socket}"
        ));
        add_args(&format!("-device {card},netdev=lan,mac={mac},romfile="));
        add_args("-device virtio-serial-pci -device virtserialport,chardev=control,nr=1");
        qemu.arg("-append").arg(kernel_command_line());
        // With `snapshot=on`, the VM's disk writes go to a temporary file that is discarded.
        let disk = "format=raw,if=virtio,snapshot=on,file=";
        let shared = "local,security_model=none,readonly=on";
        for (option, value, path) in [
            ("-kernel", "", &path_from_env("NARU_VM_KERNEL")),
            ("-initrd", "", &path_from_env("NARU_VM_RAMDISK")),
            ("-serial", "file:", &console),
            ("-drive", disk, &path_from_env("NARU_VM_DISK")),
            (
                "-chardev",
                "socket,id=control,server=on,wait=off,path=",
                &control,
            ),
            (
                "-virtfs",
                &format!("{shared},mount_tag=modules,path="),
                &path_from_env("NARU_VM_MODULES"),
            ),
            (
                "-virtfs",
                &format!("{shared},mount_tag=shared,path="),
                &path_from_env("NARU_VM_SHARED"),
            ),
        ] {
            let mut value = OsString::from(value);
            value.push(path);
            qemu.arg(option).arg(value);
        }
        qemu.stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(qemu_log);
        let child = qemu.spawn();
        let child = child.expect("QEMU; `apt-get install qemu-system-x86`");
        Self {
            machine: machine.clone(),
            mac,
            process: Mutex::new(Some(child)),
            channel: Mutex::new(CommandChannel::connect(&control)),
            console_log: console,
        }
    }

    /// Waits until the VM has booted and accepts commands.
    pub(crate) fn wait_for_boot(&self) {
        let mut channel = self.channel.lock().expect("the channel");
        let deadline = Instant::now() + BOOT_TIMEOUT;
        while let Some(line) = channel.read_line(deadline) {
            if line == "ready" {
                return;
            }
        }
        let name = &self.machine.name;
        panic!("{name} does not boot: {}", self.console_tail());
    }

    /// Runs a shell command in the VM. Returns its exit status and its output.
    pub(crate) fn run(&self, command: &str) -> (i32, String) {
        assert!(!command.contains('\n'), "a command is one line: {command}");
        let mut channel = self.channel.lock().expect("the channel");
        channel.commands_sent += 1;
        let end_marker = format!("done-{}", channel.commands_sent);
        writeln!(channel.stream, "{end_marker} {command}").expect("a command to the machine");
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        let mut output = String::new();
        while let Some(line) = channel.read_line(deadline) {
            if let Some(status) = line.strip_prefix(&format!("{end_marker} ")) {
                let status = status.parse().expect("an exit status");
                return (status, output.trim_end().to_owned());
            }
            output += &line;
            output.push('\n');
        }
        panic!(
            "{}: `{command}` does not end; it printed:\n{output}\n{}",
            self.machine.name,
            self.console_tail()
        );
    }

    /// Runs a shell command in the VM and returns its output. Panics if the command fails.
    pub(crate) fn sh(&self, command: &str) -> String {
        let (status, output) = self.run(command);
        assert_eq!(status, 0, "{}: `{command}`:\n{output}", self.machine.name);
        output
    }

    /// Runs a script of several lines in root's home directory, and returns its standard output.
    pub(crate) fn run_script(&self, script: &str) -> Result<String, String> {
        match self.run(&format!(
            "cd /root && bash -ec {} 2>/tmp/errors",
            quote_lines(script)
        )) {
            (0, output) => Ok(output),
            (_, output) => Err(format!("{output}\n{}", self.sh("cat /tmp/errors"))),
        }
    }

    /// Writes a file in the VM.
    pub(crate) fn write_file(&self, path: &str, text: &str) {
        self.sh(&format!("printf %s {} >{path}", quote_lines(text)));
    }

    /// Reboots the VM, and waits until it accepts commands. Its interfaces are then down.
    pub(crate) fn reboot(&self) {
        let read_boot_id = || self.sh("cat /proc/sys/kernel/random/boot_id");
        let boot_id = read_boot_id();
        // Delay the reboot, or the command's response could be lost.
        self.sh("systemd-run --on-active=1 systemctl reboot");
        self.wait_for_boot();
        assert_ne!(read_boot_id(), boot_id);
    }

    /// Repeats a shell command until it succeeds, and returns its output. Panics after `timeout`.
    pub(crate) fn wait_for(&self, description: &str, timeout: Duration, command: &str) -> String {
        let waited = retry_until_ok(timeout, || match self.run(command) {
            (0, output) => Ok(output),
            (_, output) => Err(output),
        });
        let name = &self.machine.name;
        waited.unwrap_or_else(|output| {
            panic!(
                "{name}: {description}: timed out after {timeout:?}; `{command}` printed:\n{output}"
            )
        })
    }

    /// Runs `naru COMMAND -o json` in the VM and returns the parsed output.
    pub(crate) fn naru_json(&self, command: &str) -> serde_json::Value {
        let text = self.sh(&format!("naru {command} -o json"));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Returns whether the VM is running, that is, has not been killed.
    pub(crate) fn is_running(&self) -> bool {
        self.process.lock().expect("the process").is_some()
    }

    /// Kills QEMU, which simulates a power failure of the VM.
    pub(crate) fn kill(&self) {
        if let Some(mut child) = self.process.lock().expect("the process").take() {
            child.kill().expect("QEMU to be killed");
            child.wait().expect("QEMU to end");
        }
    }

    fn console_tail(&self) -> String {
        let mut text = String::new();
        for path in [
            self.console_log.with_extension("qemu.log"),
            self.console_log.clone(),
        ] {
            let bytes = fs::read(&path).unwrap_or_default();
            let log = String::from_utf8_lossy(&bytes);
            let lines: Vec<_> = log.lines().collect();
            text += &format!("---- {}\n", path.display());
            text += &lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n");
            text.push('\n');
        }
        text
    }
}

/// Quotes `text` for bash as one line, which is all that the command channel takes.
fn quote_lines(text: &str) -> String {
    let escaped: String = text.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
    format!("$'{escaped}'")
}

/// Returns the kernel command line of the VMs.
fn kernel_command_line() -> String {
    let masks = MASKED_UNITS.map(|unit| format!(" systemd.mask={unit}"));
    let base = "console=ttyS0 quiet panic=5 net.ifnames=0 mitigations=off";
    format!("{base}{}", masks.concat())
}

// === impl CommandChannel ===

impl CommandChannel {
    /// Connects to QEMU's control socket, which QEMU creates early in its startup.
    fn connect(path: &Path) -> Self {
        let stream = retry_until_ok(Duration::from_secs(30), || UnixStream::connect(path));
        Self {
            stream: stream.expect("QEMU's control socket; see its log"),
            read_buffer: Vec::new(),
            commands_sent: 0,
        }
    }

    /// Reads the next line. Returns `None` if the deadline passes or the VM has exited.
    fn read_line(&mut self, deadline: Instant) -> Option<String> {
        loop {
            if let Some(end) = self.read_buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read_buffer.drain(..=end).collect();
                return Some(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            let remaining = deadline.checked_duration_since(Instant::now())?;
            // `set_read_timeout` rejects a zero duration.
            let remaining = remaining.max(Duration::from_millis(1));
            self.stream.set_read_timeout(Some(remaining)).ok()?;
            let mut bytes = [0; 4096];
            match self.stream.read(&mut bytes) {
                Ok(0) => return None,
                Ok(count) => self.read_buffer.extend(&bytes[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
    }
}
