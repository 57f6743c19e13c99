//! Tests the upgrade of a host with a firewall and a virtual IP, whose routing the release has changed.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use naru_lab::{AgentOptions, IpFamilies, Lab, Topology};
use naru_tests::naru_binary;

use crate::{release_binary, testbed::wait_for};

const NODE: &str = "nuc01";
const LIST_ROUTING: &str =
    "ip -4 rule; ip -6 rule; ip route show table all proto 78; ip link show group 20034";

#[test]
fn an_upgrade_keeps_the_firewall_and_removes_the_rules_of_the_release() {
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
    let options = |program: &Path| AgentOptions::new(program).arg("--config").arg(&config);
    let mut agent = lab.start_agent(NODE, options(&release_binary())).unwrap();
    for frontend in &frontends {
        wait_for("the client is served", || connect("client", frontend));
    }
    // Behind the release's rules, this one gets the priority 0.
    run("ip rule add from 10.2.0.0/24 lookup 100");

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                for frontend in &frontends {
                    connect("client", frontend).unwrap();
                    assert!(connect("nuc03", frontend).is_err(), "{frontend}");
                }
                thread::sleep(Duration::from_millis(10));
            }
        });
        let restarted = agent.restart_with(options(&naru_binary()));
        thread::sleep(Duration::from_secs(1));
        is_done.store(true, Ordering::Relaxed);
        restarted.unwrap();
    });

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
