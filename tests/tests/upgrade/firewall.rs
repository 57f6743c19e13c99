//! Tests the upgrade of hosts with a firewall: one with a virtual IP, whose routing the release has changed, and a
//! control-plane node with two agents.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use naru_lab::{AgentOptions, IpFamilies, Lab, Manifests, PodKind, ServiceSpec, Topology};
use naru_tests::{HIDE_BTF, naru_binary};

use crate::{release_binary, testbed::wait_for};

const NODE: &str = "nuc01";
const LIST_ROUTING: &str =
    "ip -4 rule; ip -6 rule; ip route show table all proto 78; ip link show group 20034";

fn select_program(program: &Path, launcher: &[&str]) -> AgentOptions {
    AgentOptions::new(program).with_launcher(launcher.iter().map(ToString::to_string).collect())
}

/// Calls `check` again and again during `upgrade`, and for a second after it.
fn check_during(upgrade: impl FnOnce() -> naru_lab::Result<()>, check: impl Fn() + Sync) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                check();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let upgraded = upgrade();
        thread::sleep(Duration::from_secs(1));
        is_done.store(true, Ordering::Relaxed);
        upgraded.unwrap();
    });
}

#[test]
fn an_upgrade_keeps_the_firewall_and_removes_the_rules_of_the_release() {
    assert_firewall_is_kept(&[]);
}

#[test]
fn an_upgrade_keeps_the_firewall_where_questions_end_in_a_table() {
    assert_firewall_is_kept(&HIDE_BTF);
}

fn assert_firewall_is_kept(launcher: &[&str]) {
    let topology = Topology::with_node_count(3).with_ip_families(IpFamilies::DualStack);
    let lab = Lab::build(topology).unwrap();
    let run = |script: &str| lab.netns(NODE).run_shell(script).unwrap();
    let [vips, servers] =
        [11, 102].map(|host| IpFamilies::DualStack.map_address([192, 168, 56, host].into()));
    let frontends = Vec::from_iter(vips.iter().map(|vip| SocketAddr::new(*vip, 80)));
    let services = frontends.iter().zip(servers).map(|(frontend, server)| {
        format!(
            "- {{frontend: '{frontend}', backends: ['{}']}}\n",
            SocketAddr::new(server, 8080)
        )
    });
    let config = lab.dir().join("naru.yaml");
    fs::write(
        &config,
        format!("services:\n{}", String::from_iter(services)),
    )
    .unwrap();
    let server = lab
        .netns("nuc02")
        .run_inside(|| std::net::TcpListener::bind("[::]:8080"));
    let server = server.unwrap().unwrap();
    let link = lab
        .netns("client")
        .run_shell("ip -br link show eth0")
        .unwrap();
    run(&format!(
        "nft 'table inet host {{ chain input {{ type filter hook input priority 0
         meta nfproto ipv4 fib daddr type != local drop; tcp dport 80 ether saddr != {} reject with tcp reset; }}; }}'",
        link.split_whitespace().nth(2).unwrap()
    ));
    let original = run(LIST_ROUTING);
    let connect = |machine: &str, to: &SocketAddr| {
        let connected = lab
            .netns(machine)
            .run_inside(|| TcpStream::connect_timeout(to, Duration::from_secs(3)));
        connected.unwrap().and_then(|_| server.accept())
    };
    let options = |program: &Path| {
        select_program(program, launcher)
            .arg("--config")
            .arg(&config)
    };
    let mut agent = lab.start_agent(NODE, options(&release_binary())).unwrap();
    for frontend in &frontends {
        wait_for("the client is served", || connect("client", frontend));
    }
    // Behind the release's rules, this one gets the priority 0.
    run("ip rule add from 10.2.0.0/24 lookup 100");

    check_during(
        || agent.restart_with(options(&naru_binary())),
        || {
            for frontend in &frontends {
                connect("client", frontend).unwrap();
                assert!(connect("nuc03", frontend).is_err(), "{frontend}");
            }
        },
    );

    // The repair of the changelog.
    run("ip rule del pref 0 from 10.2.0.0/24 lookup 100; ip rule add from 10.2.0.0/24 lookup 100");
    let rules = run("ip -4 rule; ip -6 rule");
    let priorities = rules.lines().filter_map(|line| line.split(':').next());
    assert!(
        priorities.eq(["0", "32765", "32766", "32767", "0", "32766", "32766"]),
        "{rules}"
    );
    run("ip rule del pref 32765");

    // The changelog's way back.
    agent.detach().unwrap();
    assert_eq!(run(LIST_ROUTING), original);
    let _release = lab.start_agent(NODE, options(&release_binary())).unwrap();
    for frontend in &frontends {
        wait_for("the client is served", || connect("client", frontend));
        assert!(connect("nuc03", frontend).is_err(), "{frontend}");
    }
}

#[test]
fn a_control_plane_node_serves_its_nodes_while_either_agent_is_upgraded_first() {
    for (launcher, is_api_server_first) in [(&[][..], true), (&HIDE_BTF, true), (&HIDE_BTF, false)]
    {
        upgrade_control_plane_node(launcher, is_api_server_first);
    }
}

fn upgrade_control_plane_node(launcher: &[&str], is_api_server_first: bool) {
    let mut topology = Topology::three_nodes_no_pods();
    topology.add_pods("nest-server", PodKind::Echo, 3000, 3);
    let lab = Lab::build(topology).unwrap();
    let (manifests, service) = (
        Manifests::create(lab.dir().join("manifests")).unwrap(),
        ServiceSpec::nest_server(),
    );
    let remote_pods = lab.topology().pods.iter().filter(|pod| pod.node == "nuc02");
    manifests.write_endpoints(&service, remote_pods).unwrap();
    manifests.write_service(&service).unwrap();
    let config = lab.dir().join("api.yaml");
    let servers = "backends: [192.168.56.101:6443, 192.168.56.102:6443]";
    fs::write(&config, format!("nodes: {{nuc01: 192.168.56.101}}\nservices: [{{name: api-server, frontend: '192.168.56.10:6443', snat_source: vip, {servers}}}]")).unwrap();
    let key = lab.dir().join("sa.key");
    fs::write(&key, "the key of the service accounts").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    // The kernel completes the handshakes of a few thousand connections that nobody accepts.
    let _servers = [NODE, "nuc02"].map(|node| {
        let listen = || std::net::TcpListener::bind("0.0.0.0:6443").unwrap();
        let server = socket2::Socket::from(lab.netns(node).run_inside(listen).unwrap());
        server.listen(4096).unwrap();
        server
    });
    // The node drops like ufw, admits the client as a worker, and bans nuc03 also from its pods.
    lab.netns(NODE)
        .run_shell(
            "nft 'table inet host {
                chain raw { type filter hook prerouting priority raw; ip saddr 203.0.113.0/24 drop; }
                chain input { type filter hook input priority 0; fib daddr type != { local, multicast } drop
                    tcp dport 6443 ip saddr != { 192.168.56.1, 192.168.56.101, 192.168.56.102 } reject with tcp reset; }
                chain forward { type filter hook forward priority 0; ip saddr 192.168.56.103 drop; }; }'",
        )
        .unwrap();
    let of_api_server = |program: &Path| {
        select_program(program, launcher)
            .arg("--config")
            .arg(&config)
            .args(["--gossip-address=0.0.0.0:7949", "--gossip-key"])
            .arg(&key)
    };
    let of_cluster = |program: &Path| select_program(program, launcher).with_manifests(&manifests);
    let mut api_agent = lab
        .start_api_server_agent(NODE, of_api_server(&release_binary()))
        .unwrap();
    let mut cluster_agent = lab
        .start_agent(NODE, of_cluster(&release_binary()))
        .unwrap();
    let frontends = [
        SocketAddr::from(([192, 168, 56, 10], 6443)),
        (service.address, service.port).into(),
    ];
    let connect = |machine: &str, to: &SocketAddr| {
        // The time allows no repeated SYN.
        let connect = || TcpStream::connect_timeout(to, Duration::from_millis(900));
        lab.netns(machine).run_inside(connect).unwrap()
    };
    for frontend in &frontends {
        wait_for("the client is served", || connect("client", frontend));
    }
    for is_api_server in [is_api_server_first, !is_api_server_first] {
        let upgrade = || match is_api_server {
            true => api_agent.restart_with(of_api_server(&naru_binary()).arg("--api-server")),
            false => cluster_agent.restart_with(of_cluster(&naru_binary())),
        };
        check_during(upgrade, || {
            for frontend in &frontends {
                connect("client", frontend).unwrap_or_else(|error| panic!("{frontend}: {error}"));
            }
        });
        assert!(connect("nuc03", &frontends[usize::from(!is_api_server)]).is_err());
    }
}
