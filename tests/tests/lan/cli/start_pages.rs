//! Runs the commands of the start pages `docs/one-host.md` and `docs/two-hosts.md`.

mod how_to;
mod mistakes;
mod traffic;

use naru_lab::{Lab, Topology};
use naru_tests::{
    PackagedHost as Host,
    start_page::{CLIENT, Step, WORKSTATION, parse_steps},
};

use crate::support::scene::wait_until;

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
    for step in parse_steps(include_str!("../../../../docs/one-host.md")) {
        step.run(|machine, script| {
            let script = match step.remark {
                "in a second terminal" => format!("systemd-run --unit=terminal {script}"),
                "after Ctrl-C" => format!(
                    "systemctl kill --signal=INT terminal
                     while systemctl is-active --quiet terminal; do sleep 0.1; done\n{script}"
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
    let mut steps = parse_steps(include_str!("../../../../docs/two-hosts.md"));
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
    let status = host
        .run_script("systemctl restart naru; naru status")
        .unwrap();
    assert!(
        status.contains("/etc/naru/naru.yaml") && !is_reported(),
        "{status}"
    );
}

#[test]
fn under_the_unit_a_floating_address_stays_when_the_first_of_its_subnet_goes() {
    let lab = Lab::build(Topology::with_node_count(1)).unwrap();
    let host = Host::boot(&lab, "nuc01");
    let configure = |addresses: &str| {
        host.write_file(
            "/etc/naru/naru.yaml",
            &format!("floating_addresses: [{{addresses: [{addresses}], interface: eth0}}]"),
        );
    };
    let wait_for_count = |count| {
        wait_until("the host has its addresses", || {
            host.run_script("ip address")
                .unwrap()
                .matches("inet 203.0.113.")
                .count()
                == count
        });
    };
    host.run_script("apt-get install; sysctl -w net.ipv4.conf.all.promote_secondaries=0 net.ipv4.conf.eth0.promote_secondaries=0").unwrap();
    configure("203.0.113.5/29, 203.0.113.6/29");
    host.run_script("systemctl enable --now naru; systemd-run --unit=monitor ip monitor address")
        .unwrap();
    wait_for_count(2);
    configure("203.0.113.6/29");
    wait_for_count(1);
    let events = host.read_journal("monitor");
    let removals = Vec::from_iter(events.lines().filter(|line| line.starts_with("Deleted")));
    assert!(
        matches!(removals[..], [only] if only.contains("203.0.113.5")),
        "{events}"
    );
}
