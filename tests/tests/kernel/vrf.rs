//! A session of BGP, and one of BFD, in a VRF.

use std::{
    fs,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use libtest_mimic::Failed;
use naru_tests::{Netns, ip};

use crate::{network::PATIENCE, node_agent, paths};

const BIRD: &str = "\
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
const CONFIGURATION: &str = "/run/bird.conf";
const CONTROL: &str = "/run/bird.ctl";

/// The router's program; ends when dropped.
struct Bird(Child);

impl Drop for Bird {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn a_router_learns() -> Result<(), Failed> {
    let machine = crate::machine();
    let agent = node_agent::on_all(machine);
    let session = || agent.status()["routers"][0].clone();
    wait("the VRF is missed", || {
        session()["error"]
            .to_string()
            .contains("this node has no VRF red; add it")
    });
    ip("link add red type vrf table 10");
    ip("link set red up");
    let client = &machine.client;
    let cable = format!(
        "link add leaf type veth peer name spine netns {}",
        client.name()
    );
    ip(&cable);
    ip("link set leaf master red up");
    ip("address add 192.168.61.101/24 dev leaf");
    client.ip("address add 192.168.61.1/24 dev spine");
    client.ip("link set spine up");
    fs::write(CONFIGURATION, BIRD)?;
    let args = ["bird", "-f", "-c", CONFIGURATION, "-s", CONTROL];
    let _bird = Bird(inside(client, &args).stdin(Stdio::null()).spawn()?);
    let says = |words: &str| {
        let words = words.split(' ');
        let args: Vec<&str> = ["birdc", "-s", CONTROL].into_iter().chain(words).collect();
        let output = inside(client, &args).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let vip = paths::CARD.vip;
    wait("the router has the route", || {
        let routes = says("show route");
        routes.contains(&format!("{vip}/32")) && routes.contains("via 192.168.61.101 on spine")
    });
    wait("BFD goes by the VRF, too", || {
        says("show bfd sessions").contains("Up")
    });
    let session = session();
    assert_eq!(session["vrf"], "red");
    assert_eq!(session["established"], true, "{session}");
    Ok(())
}

fn inside(namespace: &Netns, args: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace.name()]).args(args);
    command
}

fn wait(what: &str, so: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !so() {
        assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}");
        thread::sleep(Duration::from_millis(500));
    }
    println!("{what}");
}
