//! Runs the commands of the start pages `docs/one-host.md` and `docs/two-hosts.md`.

mod how_to;
mod mistakes;
mod traffic;

use std::fs;

use naru_lab::{Lab, Process, Topology};
use naru_tests::start_page::{CLIENT, Step, WORKSTATION, parse_steps};

use crate::scene::{naru_binary, wait_until};

const BOOT_SCRIPT: &str = include_str!("start_pages.sh");
const DEFAULT_ARGUMENTS: &str = include_str!("../../../crates/naru/debian/naru.env");
/// The search path on a host. Its `/usr/local/bin` holds the stand-ins of [`BOOT_SCRIPT`].
const PATH: &str = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A node of the lab with its own files and processes, which all end when this value is dropped.
struct Host<'a> {
    lab: &'a Lab,
    name: &'static str,
    unshare: Process,
}

impl<'a> Host<'a> {
    fn boot(lab: &'a Lab, name: &'static str) -> Self {
        let netns = lab.netns(name);
        // The lab's nodes forward packets, but a newly installed host does not.
        netns.set_sysctls(&[("ipv4/ip_forward", "0")]).unwrap();
        let (dir, naru) = (lab.dir().join(format!("{name}-files")), naru_binary());
        fs::create_dir(&dir).unwrap();
        let namespaces = ["--mount-proc", "--uts", "--pid", "--fork", "--kill-child"];
        let shell = ["env", PATH, "sh", "-ec", BOOT_SCRIPT, "sh"];
        let cgroup = lab.create_cgroup(name).unwrap();
        let [dir_text, naru, cgroup] =
            [&dir, &naru, cgroup.path()].map(|path| path.to_str().unwrap());
        let arguments = [name, dir_text, naru, cgroup, DEFAULT_ARGUMENTS];
        let arguments = [&namespaces[..], &shell, &arguments].concat();
        let log = dir.with_extension("log");
        let unshare = netns.spawn_process("unshare", &arguments, &log).unwrap();
        wait_until("the host has booted", || {
            assert!(unshare.is_running(), "{}", unshare.read_log());
            unshare.read_log().contains("booted")
        });
        Self { lab, name, unshare }
    }

    fn run_script(&self, script: &str) -> naru_lab::Result<String> {
        let pid = self.unshare.pid().unwrap();
        let target = format!("--target={pid}");
        let pid_namespace = format!("--pid=/proc/{pid}/ns/pid_for_children");
        let script = format!("echo $$ >/sys/fs/cgroup/system/cgroup.procs\ncd /mnt/root\n{script}");
        let namespaces = [&target, "--mount", "--uts", &pid_namespace];
        let arguments = [&namespaces[..], &["env", PATH, "sh", "-ec", &script]].concat();
        self.lab.netns(self.name).run("nsenter", &arguments)
    }
}

fn run_on_machine(hosts: &[Host<'_>], machine: &str, script: &str) -> naru_lab::Result<String> {
    if machine == CLIENT {
        return hosts[0].lab.netns("client").run_shell(script);
    }
    let host = hosts.iter().find(|host| host.name == machine);
    host.expect(machine).run_script(script)
}

#[test]
fn commands_for_one_host_balance_two_servers() {
    let lab = Lab::build(Topology::with_node_count(1)).unwrap();
    let hosts = [Host::boot(&lab, "nuc01")];
    for step in parse_steps(include_str!("../../../docs/one-host.md")) {
        step.run(|machine, script| {
            let script = match step.remark {
                "in a second terminal" => format!("systemd-run --unit=terminal {script}"),
                "after Ctrl-C" => format!(
                    "pid=$(cat /run/terminal.pid); kill -INT $pid
                     while kill -0 $pid; do sleep 0.1; done\n{script}"
                ),
                _ => script.to_owned(),
            };
            run_on_machine(&hosts, machine, &script)
        });
    }
    assert!(lab.client().get("http://192.168.56.11/").is_err());
}

/// Returns the steps of the page for two hosts, without the build.
fn list_steps_for_two_hosts() -> Vec<Step> {
    let mut steps = parse_steps(include_str!("../../../docs/two-hosts.md"));
    steps.retain(|step| step.machines != [WORKSTATION]);
    steps
}

/// Installs Naru and the web servers. Returns the script that configures and starts an agent.
fn install_on_two_hosts(hosts: &[Host<'_>]) -> &'static str {
    let mut steps = list_steps_for_two_hosts();
    steps.truncate(
        steps
            .iter()
            .position(|step| step.machines == [CLIENT])
            .unwrap(),
    );
    let start = steps.pop().unwrap();
    run_steps(hosts, &steps);
    start.script
}

fn run_steps(hosts: &[Host<'_>], steps: &[Step]) {
    for step in steps {
        step.run(|machine, script| run_on_machine(hosts, machine, script));
    }
}

#[test]
fn commands_for_two_hosts_keep_the_site_up_through_maintenance_and_without_one_of_them() {
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let hosts = ["nuc01", "nuc02"].map(|name| Host::boot(&lab, name));
    let steps = list_steps_for_two_hosts();
    let stop = steps
        .iter()
        .position(|step| step.script.contains("systemctl stop"));
    let (set_up, failure) = steps.split_at(stop.unwrap());
    run_steps(&hosts, set_up);
    how_to::run_pages_under_traffic(&hosts);
    run_steps(&hosts, failure);
}

#[test]
fn a_file_that_is_written_after_the_start_is_reported_until_the_agent_restarts() {
    let lab = Lab::build(Topology::with_node_count(1)).unwrap();
    let host = Host::boot(&lab, "nuc01");
    let is_reported = || {
        host.run_script("naru status")
            .unwrap()
            .contains("file-unused")
    };
    host.run_script("apt-get install; systemctl enable --now naru")
        .unwrap();
    assert!(!is_reported());
    let config = "services: [{frontend: '192.168.56.11:80', backends: ['192.168.56.101:8080']}]";
    host.run_script(&format!("echo \"{config}\" >/etc/naru/naru.yaml"))
        .unwrap();
    wait_until("the file is reported", is_reported);
    let status = host.run_script("systemctl restart naru").unwrap();
    assert!(
        status.contains("/etc/naru/naru.yaml") && !is_reported(),
        "{status}"
    );
}
