//! Tests BGP and BFD sessions with a peer that is reached through a VRF.

use std::{
    fs,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use libtest_mimic::Failed;
use naru_tests::{Netns, ip};

use crate::{network::EMULATION_TIMEOUT, node_agent, paths};

const BIRD_CONFIG: &str = "\
router id 192.168.61.1;
protocol device {}
protocol bfd { interface \"spine\" { min rx interval 300 ms; min tx interval 300 ms; }; }
protocol bgp node {
  local 192.168.61.1 as 65010;
  neighbor 192.168.61.101 as 65011;
  password \"ferry\";
  passive on;
  bfd yes;
  ipv4 { import all; export none; };
  ipv6 { import all; export none; };
}
";
const BIRD_CONFIG_FILE: &str = "/run/bird.conf";
const BIRD_CONTROL_SOCKET: &str = "/run/bird.ctl";

/// The BIRD process that acts as the BGP peer. Dropping this value kills the process.
struct BirdProcess(Child);

impl Drop for BirdProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn bgp_peer_in_vrf_learns_vip_route() -> Result<(), Failed> {
    let network = crate::test_network();
    let agent = node_agent::agent_on_all_devices(network);
    let session = || agent.fetch_status()["routers"][0].clone();
    wait_until("the agent reports the missing VRF", || {
        session()["error"]
            .to_string()
            .contains("this node has no VRF red; add it")
    });
    ip("link add red type vrf table 10");
    ip("link set red up");
    let client = &network.client_netns;
    let add_veth = format!(
        "link add leaf type veth peer name spine netns {}",
        client.name()
    );
    ip(&add_veth);
    ip("link set leaf master red up");
    ip("address add 192.168.61.101/24 dev leaf");
    client.ip("address add 192.168.61.1/24 dev spine");
    client.ip("link set spine up");
    fs::write(BIRD_CONFIG_FILE, BIRD_CONFIG)?;
    let args = [
        "bird",
        "-f",
        "-c",
        BIRD_CONFIG_FILE,
        "-s",
        BIRD_CONTROL_SOCKET,
    ];
    let _bird = BirdProcess(
        command_in_netns(client, &args)
            .stdin(Stdio::null())
            .spawn()?,
    );
    let birdc = |command: &str| {
        let words = command.split(' ');
        let args: Vec<&str> = ["birdc", "-s", BIRD_CONTROL_SOCKET]
            .into_iter()
            .chain(words)
            .collect();
        let output = command_in_netns(client, &args).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let vip = paths::NIC.vip;
    wait_until("the BGP peer has learned the VIP route", || {
        let routes = birdc("show route");
        routes.contains(&format!("{vip}/32")) && routes.contains("via 192.168.61.101 on spine")
    });
    wait_until("the BFD session in the VRF is up", || {
        birdc("show bfd sessions").contains("Up")
    });
    let session = session();
    assert_eq!(session["vrf"], "red");
    assert_eq!(session["established"], true, "{session}");
    Ok(())
}

fn command_in_netns(namespace: &Netns, args: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace.name()]).args(args);
    command
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + EMULATION_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "not within {EMULATION_TIMEOUT:?}: {description}"
        );
        thread::sleep(Duration::from_millis(500));
    }
    println!("{description}");
}
