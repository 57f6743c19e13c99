//! A machine of the lab as a host on which Naru's package can be installed and started.

use std::{fs, time::Duration};

use naru_lab::{Lab, Process, retry_until_ok};

use crate::naru_binary;

const BOOT_SCRIPT: &str = include_str!("packaged_host.sh");
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_ARGUMENTS: &str = include_str!("../../crates/naru/debian/naru.env");
const UNIT: &str = include_str!("../../crates/naru/debian/naru.service");
/// The search path on a host. Its `/usr/local/bin` holds the stand-ins of [`BOOT_SCRIPT`].
const PATH: &str = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A node of the lab with its own files and processes, which all end when this value is dropped. Its `systemctl`
/// starts the agent with the arguments, writable paths and capabilities of the package's unit.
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
        let namespaces = ["--mount-proc", "--uts", "--pid", "--fork", "--kill-child"];
        let shell = ["env", PATH, "sh", "-ec", BOOT_SCRIPT, "sh", name];
        let arguments = [&namespaces[..], &shell, &paths, &[DEFAULT_ARGUMENTS, UNIT]].concat();
        let log = dir.with_extension("log");
        let unshare = lab
            .netns(name)
            .spawn_process("unshare", &arguments, &log)
            .unwrap();
        let has_booted = || match unshare.read_log() {
            log if log.contains("booted") => Ok(()),
            log => Err(log),
        };
        retry_until_ok(BOOT_TIMEOUT, has_booted).unwrap();
        Self { lab, name, unshare }
    }

    /// Runs a script with `sh -e` as root, and returns its output.
    pub fn run_script(&self, script: &str) -> naru_lab::Result<String> {
        self.run_script_in_network_of(
            self.name,
            &format!("echo $$ >/sys/fs/cgroup/system/cgroup.procs\n{script}"),
        )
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
        let namespaces = [&target, "--mount", "--uts", &pid_namespace];
        let arguments = [&namespaces[..], &["env", PATH, "sh", "-ec", &script]].concat();
        self.lab.netns(machine).run("nsenter", &arguments)
    }

    /// Writes a file of the host.
    pub fn write_file(&self, path: &str, text: &str) {
        self.run_script(&format!("cat >{path} <<'END OF FILE'\n{text}\nEND OF FILE"))
            .unwrap();
    }
}
