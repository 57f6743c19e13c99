//! Tests a change of the forwarding mode, host by host, where the servers are the hosts themselves.

use std::net::TcpStream;

use naru_lab::{Agent, Lab, Process};

use crate::{
    ownership::floating_addresses::start_nginx,
    support::{
        group::{self, GroupBuilder, PAIR_ADDRESSES},
        probe,
        scene::{VIP, cli_json, json_rows, wait_until},
    },
};

const HOSTS: [&str; 2] = ["nuc01", "nuc02"];

/// Two hosts with a server each, which their files list without a `node`.
struct Pair {
    owner: Agent,
    peer: Agent,
    algorithm: &'static str,
    _servers: [Process; 2],
    lab: Lab,
}

impl Pair {
    /// Starts the hosts in mode `dsr`. The election prefers nuc02, and the address stays there without its agent.
    fn start(algorithm: &'static str) -> Self {
        let lab = GroupBuilder::nodes(2).build_hosts();
        let servers = HOSTS.map(|host| start_nginx(&lab, host, "listen 8080;"));
        let start_agent = |host, args: &[&str]| {
            let file = write_config(&lab, host, algorithm, "mode: dsr");
            let options = group::join_group(&lab, group::agent_options_with_file(&file), &[]);
            lab.start_agent(host, options.args(args)).unwrap()
        };
        let pair = Self {
            owner: start_agent("nuc02", &[]),
            peer: start_agent("nuc01", &["--no-announce"]),
            algorithm,
            _servers: servers,
            lab,
        };
        wait_for_remote_mode(&pair.owner, "dsr");
        wait_for_remote_mode(&pair.peer, "dsr");
        pair
    }

    fn write_setting(&self, agent: &Agent, setting: &str) {
        write_config(&self.lab, agent.node_name(), self.algorithm, setting);
    }

    /// Opens enough connections to reach both servers.
    fn open_connections(&self) -> Vec<TcpStream> {
        let connect = |_| probe::connect(self.lab.netns("client"), 0, probe::socket_addr(VIP, 80));
        let mut streams = Vec::from_iter((0..32).map(connect).map(Result::unwrap));
        let answers = query_servers(&mut streams).concat();
        assert!(HOSTS.iter().all(|host| answers.contains(host)), "{answers}");
        streams
    }
}

fn write_config(lab: &Lab, host: &str, algorithm: &str, setting: &str) -> std::path::PathBuf {
    let [first, second] = PAIR_ADDRESSES;
    let config = format!(
        "nodes: {{nuc01: {first}, nuc02: {second}}}
services:
- {{frontend: '{VIP}:80', backends: ['{first}:8080', '{second}:8080'], algorithm: {algorithm}, {setting}}}"
    );
    group::write_file(lab, &format!("{host}.yaml"), &config)
}

#[track_caller]
fn wait_for_remote_mode(agent: &Agent, mode: &str) {
    wait_until(&format!("{} uses {mode}", agent.node_name()), || {
        let backends = cli_json(agent, "backends");
        json_rows(&backends).iter().any(|row| row["mode"] == mode)
    });
}

#[track_caller]
fn query_servers(streams: &mut [TcpStream]) -> Vec<String> {
    let answers = streams.iter_mut().map(probe::query_pod_name);
    answers.collect::<Result<_, _>>().unwrap()
}

#[test]
fn open_connections_survive_each_change_of_the_mode() {
    for algorithm in ["round-robin", "maglev"] {
        let pair = Pair::start(algorithm);
        let mut streams = Vec::new();
        for (setting, mode) in [
            ("mode: nat", "nat"),
            ("mode: dsr", "dsr"),
            ("snat_source: vip", "nat"),
            ("mode: dsr", "dsr"),
        ] {
            streams.extend(pair.open_connections());
            let answers = query_servers(&mut streams);
            for agent in [&pair.owner, &pair.peer] {
                pair.write_setting(agent, setting);
            }
            for agent in [&pair.owner, &pair.peer] {
                wait_for_remote_mode(agent, mode);
            }
            assert_eq!(
                query_servers(&mut streams),
                answers,
                "{algorithm}, {setting}"
            );
        }
    }
}

#[test]
fn a_host_that_has_left_mode_dsr_serves_the_clients_of_an_owner_that_does_not_know_yet() {
    let pair = Pair::start("round-robin");
    pair.open_connections();

    pair.owner.pause().unwrap();
    pair.write_setting(&pair.peer, "mode: nat");
    wait_for_remote_mode(&pair.peer, "nat");
    pair.open_connections();
    pair.owner.resume().unwrap();
}
