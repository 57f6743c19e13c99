//! A machine of the lab as a host on which Naru's package can be installed and started.

use std::{fs, time::Duration};

use naru_lab::{Lab, Process, retry_until_ok};

use crate::naru_binary;

const BOOT_SCRIPT: &str = include_str!("packaged_host.sh");
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);
const PACKAGE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/naru/debian");
/// The search path on a host. Its `/usr/local/bin` holds the stand-ins of [`BOOT_SCRIPT`].
const PATH: &str = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A node of the lab with its own files and processes, which all end when this value is dropped. It runs
/// the real systemd, and so the package's units.
pub struct PackagedHost<'a> {
    /// The lab that the host belongs to.
    pub lab: &'a Lab,
    /// The name of the node, which is also its host name.
    pub name: &'a str,
    unshare: Process,
}

impl<'a> PackagedHost<'a> {
    /// Gives the node its own namespaces. `apt-get install` there installs the package.
    pub fn boot(lab: &'a Lab, name: &'a str) -> Self {
        let (dir, naru) = (lab.dir().join(format!("{name}-files")), naru_binary());
        fs::create_dir(&dir).unwrap();
        let (cgroup, hosts) = (lab.create_cgroup(name).unwrap(), lab.hosts_path(name));
        let paths = [&dir, &naru, cgroup.path(), &hosts].map(|path| path.to_str().unwrap());
        let namespaces = [
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--kill-child",
        ];
        let shell = ["env", PATH, "sh", "-ec", BOOT_SCRIPT, "sh", name];
        let arguments = [&namespaces[..], &shell, &paths, &[PACKAGE_DIR]].concat();
        let log = dir.with_extension("log");
        let unshare = lab
            .netns(name)
            .spawn_process("unshare", &arguments, &log)
            .unwrap();
        let host = Self { lab, name, unshare };
        let has_booted = || match host.unshare.read_log() {
            // Until then, a script would still see this machine's files.
            log if !log.contains("booting") => Err(log),
            log => host
                .run_script("systemctl is-active multi-user.target")
                .map_err(|error| format!("{error}\n{log}")),
        };
        retry_until_ok(BOOT_TIMEOUT, has_booted).unwrap();
        host
    }

    /// Runs a script with `sh -e` as root, and returns its output.
    pub fn run_script(&self, script: &str) -> naru_lab::Result<String> {
        let join = "mkdir -p /sys/fs/cgroup/shell; echo $$ >/sys/fs/cgroup/shell/cgroup.procs";
        self.run_script_in_network_of(self.name, &format!("{join}\n{script}"))
    }

    /// Runs a script with this host's files, but outside its cgroup and in the network of `machine`.
    pub fn run_script_in_network_of(
        &self,
        machine: &str,
        script: &str,
    ) -> naru_lab::Result<String> {
        let pid = self.unshare.pid().unwrap();
        let target = format!("--target={pid}");
        let pid_namespace = format!("--pid=/proc/{pid}/ns/pid_for_children");
        let script = format!("cd /mnt/root\n{script}");
        let namespaces = [&target, "--mount", "--uts", "--ipc", &pid_namespace];
        let arguments = [
            &namespaces[..],
            &["env", "-i", "HOME=/root", PATH, "sh", "-ec", &script],
        ]
        .concat();
        self.lab.netns(machine).run("nsenter", &arguments)
    }

    /// Returns the messages of a unit, and those of systemd about it.
    pub fn read_journal(&self, unit: &str) -> String {
        self.run_script(&format!("journalctl --output=cat --unit={unit}"))
            .unwrap()
    }

    /// Writes a file of the host.
    pub fn write_file(&self, path: &str, text: &str) {
        self.run_script(&format!("cat >{path} <<'END OF FILE'\n{text}\nEND OF FILE"))
            .unwrap();
    }
}
