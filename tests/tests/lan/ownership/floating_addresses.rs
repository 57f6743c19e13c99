//! Tests floating addresses, with nginx and PostgreSQL on the hosts that share them.

mod interruptions;
mod redundancy;

use std::{
    fs,
    io::{self, ErrorKind, Write},
    net::{IpAddr, SocketAddr, UdpSocket},
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{AgentOptions, ArpProber, Lab, Process};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, PAIR_ADDRESSES, start_members, write_config, write_file},
    probe,
    scene::{
        CLIENT_ADDRESS, NODE_ADDRESS, VIP, assert_contains_all, cli_json, find_row, json_rows,
        wait_until, wait_with_timeout,
    },
};

const HOSTS: [&str; 2] = ["nuc01", "nuc02"];
/// The IPv6 address that corresponds to [`VIP`] in the lab.
const VIP6: &str = "fd00::c0a8:380b";
const CLIENT_ADDRESS6: &str = "fd00::c0a8:3801";
/// The options of a check that reacts quickly.
const FAST: &str = "interval: 200ms, timeout: 1s, rise: 1, fall: 1";

/// Writes the configuration, and a `--notify` program that logs its arguments and then runs `action`.
/// Returns the options of an agent that uses both and discovers its interfaces.
fn configure_agent(lab: &Lab, config: &str, action: &str) -> AgentOptions {
    let dir = lab.dir().display().to_string();
    let program = format!("#!/bin/sh\necho $1 $2 >> {dir}/$NARU_NODE.events\n{action}\n");
    write_config(lab, config)
        .arg("--notify")
        .arg(lab.write_program("notify", &program).unwrap())
}

/// Returns the events about `address` that the `--notify` program of `host` has logged.
fn read_events(lab: &Lab, host: &str, address: &str) -> Vec<String> {
    let log = fs::read_to_string(lab.dir().join(format!("{host}.events"))).unwrap_or_default();
    let events = log.lines().filter_map(|line| line.strip_suffix(address));
    events.map(|event| event.trim().to_owned()).collect()
}

fn has_address(lab: &Lab, host: &str, address: &str) -> bool {
    let listing = lab
        .netns(host)
        .run("ip", &["address", "show", "to", address]);
    !listing.unwrap().is_empty()
}

/// Starts nginx with these `listen` directives. It answers with its host and the client's address.
pub fn start_nginx(lab: &Lab, host: &str, listen: &str) -> Process {
    let base = lab.dir().join(format!("nginx-{host}"));
    let prefix = base.display();
    let temporary_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {prefix}.{kind};"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid {prefix}.pid; events {{}}
         http {{ access_log off; {temporary_paths}
                 server {{ {listen} return 200 '{host} $remote_addr'; }} }}"
    );
    let config = write_file(lab, &format!("nginx-{host}.conf"), &config);
    let args = ["-e", "stderr", "-c", config.to_str().unwrap()];
    let log = base.with_extension("log");
    lab.netns(host).spawn_process("nginx", &args, &log).unwrap()
}

/// Returns the body at `url` as `machine` gets it, or nothing if the request fails.
fn fetch(lab: &Lab, machine: &str, url: &str) -> String {
    let client = naru_lab::Client::new(lab.netns(machine).clone());
    let response = client.with_timeout(Duration::from_millis(500)).get(url);
    response.map(|response| response.body).unwrap_or_default()
}

/// Waits until `host` alone has both addresses, and its nginx sees the client's own addresses.
#[track_caller]
fn wait_until_served_by(lab: &Lab, host: &str) {
    wait_until(&format!("{host} serves both addresses"), || {
        fetch(lab, "client", &format!("http://{VIP}/")) == format!("{host} {CLIENT_ADDRESS}")
            && fetch(lab, "client", &format!("http://[{VIP6}]/"))
                == format!("{host} {CLIENT_ADDRESS6}")
    });
    for other in HOSTS {
        for address in [&VIP.to_string(), VIP6] {
            assert_eq!(has_address(lab, other, address), other == host, "{other}");
        }
    }
}

/// Puts a network behind both hosts, and makes the floating addresses the client's default gateways.
fn route_client_through_floating_addresses(lab: &Lab) {
    let (beyond, client) = (lab.netns("lan"), lab.netns("client"));
    for (number, host) in (1..).zip(HOSTS) {
        let netns = lab.netns(host).name();
        let far_end = format!(
            "link add wan{number} up type veth peer name wan netns {netns}
             address add 10.9.{number}.1/24 dev wan{number}
             address add fd09:{number}::1/64 dev wan{number} nodad\n"
        );
        beyond.run_ip_batch(&far_end).unwrap();
        let near_end = format!(
            "link set wan up
             address add 10.9.{number}.2/24 dev wan
             address add fd09:{number}::2/64 dev wan nodad
             route add 10.9.0.1 via 10.9.{number}.1
             route add fd09::1 via fd09:{number}::1\n"
        );
        lab.netns(host).run_ip_batch(&near_end).unwrap();
    }
    let far_host = "address add 10.9.0.1/32 dev lo
                    address add fd09::1/128 dev lo
                    route add default via 10.9.2.2\n";
    beyond.run_ip_batch(far_host).unwrap();
    beyond
        .set_sysctls(&[("ipv4/conf/all/rp_filter", "0")])
        .unwrap();
    beyond
        .set_sysctls(&[("ipv4/conf/wan1/rp_filter", "0")])
        .unwrap();
    let routes = format!("route add default via {VIP}\nroute add default via {VIP6}\n");
    client.run_ip_batch(&routes).unwrap();
}

/// Waits until a datagram from the client arrives at `target` in `machine`, and returns its source.
#[track_caller]
fn send_datagram(lab: &Lab, machine: &str, target: &str) -> IpAddr {
    let target = SocketAddr::new(target.parse().unwrap(), 4500);
    let bind = |machine, address: SocketAddr| {
        let socket = lab.netns(machine).run_inside(|| UdpSocket::bind(address));
        socket.unwrap().unwrap()
    };
    let any_address = if target.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let sender = bind("client", any_address.parse().unwrap());
    let receiver = bind(machine, target);
    let timeout = Some(Duration::from_millis(100));
    receiver.set_read_timeout(timeout).unwrap();
    let mut source = None;
    wait_until(&format!("a datagram arrives at {target}"), || {
        sender.send_to(b"hello", target).unwrap();
        source = receiver.recv_from(&mut [0; 8]).ok();
        source.is_some()
    });
    source.unwrap().1.ip()
}

#[track_caller]
fn assert_gateway_forwards(lab: &Lab) {
    assert_eq!(send_datagram(lab, "lan", "10.9.0.1"), CLIENT_ADDRESS);
    assert_eq!(
        send_datagram(lab, "lan", "fd09::1").to_string(),
        CLIENT_ADDRESS6
    );
    let neighbour = lab.netns("client").run("ip", &["neighbour", "show", VIP6]);
    assert_contains_all(&neighbour.unwrap(), &["router"]);
}

#[test]
fn floating_addresses_serve_nginx_and_a_gateway_and_move_together_by_checks_and_priority() {
    let lab = GroupBuilder::nodes(2)
        .with_ip_forwarding()
        .with_dual_stack()
        .build_hosts();
    route_client_through_floating_addresses(&lab);
    let listen = format!("listen {VIP}:80; listen [{VIP6}]:80; listen 8080;");
    let [first_nginx, _second_nginx] = HOSTS.map(|host| {
        let nonlocal_bind = [
            ("ipv4/ip_nonlocal_bind", "1"),
            ("ipv6/ip_nonlocal_bind", "1"),
        ];
        lab.netns(host).set_sysctls(&nonlocal_bind).unwrap();
        start_nginx(&lab, host, &listen)
    });
    let config = format!(
        "floating_addresses:
- addresses: [{VIP}/24, '{VIP6}']
  priority: {{nuc01: 150, nuc02: 100}}
  health_checks: [{{check: 'http:/', port: 8080, {FAST}}}]
services: [{{frontend: '{VIP}:81', backends: ['192.168.56.102:8080']}}]"
    );
    let options = configure_agent(&lab, &config, "");
    let [first, second] = start_members(&lab, options, PAIR_ADDRESSES);
    wait_until_served_by(&lab, "nuc01");

    // All protocols reach the owner, also from the hosts themselves.
    assert_eq!(
        send_datagram(&lab, "nuc01", &VIP.to_string()),
        CLIENT_ADDRESS
    );
    let pings = format!("ping -c1 -W2 {VIP}; ping -c1 -W2 {VIP6}");
    lab.netns("client").run_shell(&pings).unwrap();
    for host in HOSTS {
        for url in [format!("http://{VIP}/"), format!("http://[{VIP6}]/")] {
            assert_contains_all(&fetch(&lab, host, &url), &["nuc01 "]);
        }
    }
    assert_gateway_forwards(&lab);

    // Neither a service on the address nor the owner's own connections take it as their source.
    let balanced = fetch(&lab, "client", &format!("http://{VIP}:81/"));
    assert_eq!(balanced, format!("nuc02 {NODE_ADDRESS}"));
    let lookups = format!("ip route get {CLIENT_ADDRESS}; ip route get {CLIENT_ADDRESS6}");
    let routes = lab.netns("nuc01").run_shell(&lookups).unwrap();
    assert_contains_all(&routes, &["src 192.168.56.101", "src fd00::c0a8:3865"]);

    first_nginx.kill().unwrap();
    wait_until_served_by(&lab, "nuc02");
    assert_gateway_forwards(&lab);
    let status = first.run_cli(&["status"]).unwrap();
    assert_contains_all(
        &status,
        &["not eligible: health check 1 of 192.168.56.11 fails"],
    );
    let owner = second.run_cli(&["owner", VIP6]).unwrap();
    assert_contains_all(&owner, &["nuc02 announces it", "PRIORITY", "150"]);
    let _first_nginx = start_nginx(&lab, "nuc01", &listen);
    wait_until_served_by(&lab, "nuc01");

    // The addresses of a hung agent expire, and only then does the other host take them.
    let period = Duration::from_millis(20);
    let arping = ArpProber::start(&lab, "client", VIP, period, Instant::now()).unwrap();
    first.pause().unwrap();
    wait_with_timeout(Duration::from_secs(20), "the address expires", || {
        !has_address(&lab, "nuc01", &VIP.to_string())
    });
    wait_until_served_by(&lab, "nuc02");
    let replies = arping.stop().unwrap();
    assert_eq!(
        replies.time_with_multiple_responders(Duration::ZERO),
        Duration::ZERO
    );
    let expected = ["address-gained", "address-lost", "address-gained"].map(String::from);
    wait_until("each move is reported", || {
        read_events(&lab, "nuc02", VIP6).ends_with(&expected)
    });
    first.kill().unwrap();
    first.restart().unwrap();
    wait_until_served_by(&lab, "nuc01");
}

/// Asserts that `host` alone has the address for `duration`.
#[track_caller]
fn assert_stays_on(lab: &Lab, host: &str, duration: Duration) {
    let began = Instant::now();
    while began.elapsed() < duration {
        let holders = HOSTS.map(|other| has_address(lab, other, &VIP.to_string()));
        assert_eq!(holders, HOSTS.map(|other| other == host));
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn the_owner_keeps_its_address_through_restarts_edits_and_outages_of_the_switch() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    // Only the second host passes at first, so it has the address although the first is preferred.
    let dir = lab.dir().display().to_string();
    let check = format!(
        "{{command: [/bin/sh, -c, 'test -e {dir}/$(ip -br address show to 192.168.56.96/28 | grep -o 10[12]/ | tr -d /)'], {FAST}}}"
    );
    write_file(&lab, "102", "");
    let build_config = |addresses: &str| {
        format!(
            "floating_addresses: [{{addresses: [{addresses}], priority: {{nuc01: 2}}, health_checks: [{check}]}}]"
        )
    };
    let args = ["--no-preempt", "--hold-down", "0"];
    let options = configure_agent(&lab, &build_config(&VIP.to_string()), "").args(args);
    let [first, second] = start_members(&lab, options, PAIR_ADDRESSES);
    let holds = |host| has_address(&lab, host, &VIP.to_string());
    wait_until("the second host has the address", || holds("nuc02"));
    write_file(&lab, "101", "");
    let wait_until_settled = || {
        wait_until(
            "the second host is the owner, and the first is eligible",
            || {
                let status = cli_json(&first, "status");
                let row = find_row(&status["floating_addresses"], "address", &VIP.to_string());
                row["owner"] == "nuc02" && row["why"].is_null() && !holds("nuc01")
            },
        );
    };
    wait_until_settled();

    second.restart_like_systemd().unwrap();
    wait_until_settled();
    assert!(!first.read_log().contains("no agent there announces it"));
    second.kill().unwrap();
    second.restart().unwrap();
    wait_until_settled();
    // The kernel of a slow host is silent while the next agent loads the programs. That may begin before
    // or after the standby's first conflict probe.
    for silent_after in [Duration::from_millis(200), Duration::from_secs(2)] {
        second.terminate_for_restart().unwrap();
        sleep(silent_after);
        lab.block_traffic("nuc02").unwrap();
        sleep(Duration::from_millis(1500));
        lab.unblock_traffic("nuc02").unwrap();
        second.restart().unwrap();
        wait_until_settled();
    }
    // No host can have the new first address.
    write_file(
        &lab,
        "naru.yaml",
        &build_config(&format!("198.51.100.5, {VIP}")),
    );
    assert_stays_on(&lab, "nuc02", Duration::from_secs(1));
    let events = || HOSTS.map(|host| read_events(&lab, host, &VIP.to_string()).join(" "));
    assert_eq!(events(), ["address-lost", "address-lost address-gained"]);

    lab.replace_switch_table("outage", "drop\n").unwrap();
    wait_until("each host has the address", || holds("nuc01"));
    lab.replace_switch_table("outage", "").unwrap();
    wait_until_settled();
    wait_until("the owner is notified again after the split", || {
        events()[1] == "address-lost address-gained address-gained"
    });

    // The switch restarts, and the port of the owner comes up last.
    for host in HOSTS {
        lab.unplug_cable(host).unwrap();
    }
    wait_until("no host has the address", || {
        !holds("nuc01") && !holds("nuc02")
    });
    // The first address of a group stands for all.
    wait_for_own_finding(&second, "floating-link-down", "trouble", "198.51.100.5");
    for host in HOSTS {
        sleep(Duration::from_secs(1));
        lab.replug_cable(host).unwrap();
    }
    wait_until_settled();
    wait_until_cleared(&second, "floating-link-down");
}

#[test]
fn a_gateway_has_a_link_local_address_on_two_lans_and_a_public_one_on_a_bare_interface() {
    let lab = GroupBuilder::nodes(1).with_dual_stack().build_hosts();
    let (host, netns) = (HOSTS[0], lab.netns(HOSTS[0]));
    let far_end = format!(
        "link add wan1 up type veth peer name wan netns {}\n",
        netns.name()
    );
    lab.netns("lan").run_ip_batch(&far_end).unwrap();
    netns.run_ip_batch("link set wan up\n").unwrap();
    let config = format!(
        "floating_addresses:
- {{addresses: [{VIP}, '{VIP6}', 'fe80::1'], interface: eth0}}
- {{addresses: [203.0.113.5/29, 'fe80::1'], interface: wan}}"
    );
    let _agent = lab
        .start_agent(host, configure_agent(&lab, &config, ""))
        .unwrap();
    wait_until("each interface has its addresses", || {
        let listing = |interface| netns.run("ip", &["address", "show", interface]).unwrap();
        let expected = [
            ("eth0", VIP6),
            ("eth0", "fe80::1/"),
            ("wan", "fe80::1/"),
            ("wan", "203.0.113.5/29"),
        ];
        expected
            .iter()
            .all(|(interface, address)| listing(interface).contains(address))
    });

    // The host's IPv6 prefix expires, which concerns only the address within it.
    netns
        .run_ip_batch("address flush dev eth0 to fd00::c0a8:3865\n")
        .unwrap();
    sleep(Duration::from_secs(1));
    assert_eq!(
        read_events(&lab, host, &VIP.to_string()),
        ["address-lost", "address-gained"]
    );
}

/// Returns the path of a program of Debian's PostgreSQL, most of which are not in `PATH`.
fn find_postgres_program(name: &str) -> String {
    let versions = fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
    let newest = versions.map(|entry| entry.unwrap().path()).max().unwrap();
    format!("{}/bin/{name}", newest.display())
}

/// Returns the arguments with which `setpriv` runs a program of PostgreSQL, which refuses root.
fn build_postgres_args(program: &str, args: &str) -> Vec<String> {
    let program = find_postgres_program(program);
    let line = format!("--reuid=postgres --regid=postgres --clear-groups {program} {args}");
    line.split(' ').map(String::from).collect()
}

/// Creates a data directory for each host.
fn create_databases(lab: &Lab) {
    let (netns, dir) = (lab.netns(HOSTS[0]), lab.dir().display().to_string());
    let create_dir = format!("install -d -o postgres {dir}/nuc01.db");
    netns.run_shell(&create_dir).unwrap();
    let args = format!("-D {dir}/nuc01.db --no-sync --auth=trust --locale=C");
    netns
        .run("setpriv", &build_postgres_args("initdb", &args))
        .unwrap();
    let allow_and_copy = format!(
        "cd {dir}; echo host all all all trust >> nuc01.db/pg_hba.conf; cp -a nuc01.db nuc02.db"
    );
    netns.run_shell(&allow_and_copy).unwrap();
}

fn start_postgres(lab: &Lab, host: &str) -> Process {
    let data = lab.dir().join(format!("{host}.db"));
    let settings = format!("-h * -F --unix_socket_directories= --cluster_name={host}");
    let args = build_postgres_args("postgres", &format!("-D {} {settings}", data.display()));
    let log = data.with_extension("postgres.log");
    lab.netns(host)
        .spawn_process("setpriv", &args, &log)
        .unwrap()
}

fn stop_postgres(server: &Process) {
    server.terminate().unwrap();
    server.wait_for_exit(Duration::from_secs(15)).unwrap();
}

#[test]
fn with_no_preempt_a_database_that_comes_back_does_not_take_the_address() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    create_databases(&lab);
    let first_database = start_postgres(&lab, "nuc01");
    let config = format!(
        "floating_addresses:
- addresses: [{VIP}]
  priority: {{nuc01: 2, nuc02: 1}}
  health_checks: [{{command: [{}, -h, 127.0.0.1, -U, postgres], {FAST}}}]",
        find_postgres_program("pg_isready")
    );
    // Without a hold-down, only the rule against preemption keeps the address from moving back.
    let options = configure_agent(&lab, &config, "").args(["--no-preempt", "--hold-down", "0"]);
    let [first, second] = start_members(&lab, options, PAIR_ADDRESSES);
    let is_served_by = |host: &str| {
        let server = format!("host={VIP} user=postgres connect_timeout=2");
        let query = "select current_setting('cluster_name'), host(inet_client_addr())";
        let psql = find_postgres_program("psql");
        let row = lab.netns("client").run(&psql, &["-XAtc", query, &server]);
        row.is_ok_and(|row| row.trim() == format!("{host}|{CLIENT_ADDRESS}"))
    };
    let wait_for_owner = |host: &str| {
        wait_until(&format!("{host} has the address"), || {
            has_address(&lab, host, &VIP.to_string())
        });
        wait_until(&format!("{host} answers queries"), || is_served_by(host));
    };
    wait_for_owner("nuc01");

    let second_database = start_postgres(&lab, "nuc02");
    stop_postgres(&first_database);
    wait_for_owner("nuc02");
    let first_database = start_postgres(&lab, "nuc01");
    let wait_until_both_are_eligible = || {
        wait_until("both agents know that both hosts are eligible", || {
            [&first, &second].iter().all(|agent| {
                let report = cli_json(agent, &format!("owner {VIP}"));
                let candidates = json_rows(&report["order"]).iter();
                candidates.filter(|row| row["objection"].is_null()).count() == 2
            })
        });
    };
    wait_until_both_are_eligible();

    // The owner listens for a moment when its only peer returns, and keeps the address meanwhile.
    lab.unplug_cable("nuc01").unwrap();
    wait_until("the owner is alone", || {
        second.read_log().contains("nuc01 has disappeared")
    });
    lab.replug_cable("nuc01").unwrap();
    wait_until_both_are_eligible();
    assert!(is_served_by("nuc02"));
    let report = cli_json(&first, &format!("owner {VIP}"));
    assert_eq!(report["owner"], "nuc02", "{report:#}");

    // A stopping agent hands the address over.
    second.stop().unwrap();
    assert!(!has_address(&lab, "nuc02", &VIP.to_string()));
    wait_for_owner("nuc01");
    let events = read_events(&lab, "nuc02", &VIP.to_string());
    assert_eq!(events, ["address-lost", "address-gained", "address-lost"]);
    stop_postgres(&first_database);
    stop_postgres(&second_database);
}

#[test]
fn addresses_on_an_interface_do_not_flap_and_survive_a_crash_until_naru_detach() {
    let lab = GroupBuilder::nodes(1).with_dual_stack().build_hosts();
    let (host, service_vip) = (HOSTS[0], VIP.to_string());
    let (floating, removed, foreign) = ("192.168.56.12", "203.0.113.5", "192.168.56.13");
    let _nginx = start_nginx(&lab, host, "listen 8080;");
    let add_foreign = format!("address add {foreign}/24 dev eth0\n");
    lab.netns(host).run_ip_batch(&add_foreign).unwrap();
    let config = format!(
        "services: [{{frontend: '{VIP}:80', backends: ['{NODE_ADDRESS}:8080']}}]
floating_addresses:
- {{addresses: [{floating}], health_checks: [{{check: tcp, port: 8080}}]}}
- {{addresses: [{foreign}]}}
- {{addresses: [198.51.100.5]}}
"
    );
    let outside_subnets = format!("- {{addresses: [{removed}/29], interface: eth0}}");
    let add_and_remove = format!(
        "case \"$1 $2\" in
         'address-gained {VIP}') ip address add $2/32 dev eth0;;
         'address-lost {VIP}') ip address del $2/32 dev eth0;;
         'address-gained {floating}') ip address add $2/24 dev eth0;;
         esac"
    );
    let options = configure_agent(&lab, &(config.clone() + &outside_subnets), &add_and_remove);
    let agent = lab.start_agent(host, options).unwrap();
    wait_until("the host has the addresses", || {
        let addresses = [&service_vip, floating, removed];
        addresses.iter().all(|ip| has_address(&lab, host, ip))
    });
    let route = lab.netns(host).run_shell("ip route get 203.0.113.1");
    assert_contains_all(&route.unwrap(), &["dev eth0"]);
    assert_contains_all(
        &agent.run_cli(&["status"]).unwrap(),
        &[
            "not eligible: another program has put the floating address 192.168.56.13",
            "no interface is in the subnet of 198.51.100.5; add `interface`",
        ],
    );
    write_file(&lab, "naru.yaml", &config);
    wait_until("the unconfigured address is gone", || {
        !has_address(&lab, host, removed)
    });
    lab.netns(host)
        .run_ip_batch(&format!(
            "address del {floating}/32 dev eth0\naddress del {floating}/24 dev eth0\n"
        ))
        .unwrap();
    let gained_twice = [
        "address-lost",
        "address-gained",
        "address-lost",
        "address-gained",
    ];
    wait_until(
        "the address that another program has removed is back",
        || read_events(&lab, host, floating) == gained_twice,
    );

    agent.kill().unwrap();
    agent.restart().unwrap();
    let status = cli_json(&agent, "status");
    let row = find_row(&status["floating_addresses"], "address", floating);
    assert_eq!(row["owner"], host, "{status:#}");
    for url in [format!("http://{VIP}/"), format!("http://{floating}:8080/")] {
        assert_eq!(
            fetch(&lab, "client", &url),
            format!("{host} {CLIENT_ADDRESS}")
        );
    }
    agent.stop().unwrap();
    assert_eq!(read_events(&lab, host, &service_vip), ["address-gained"]);
    assert_eq!(read_events(&lab, host, floating), gained_twice);

    let remove_copy = format!("address del {floating}/24 dev eth0\n");
    lab.netns(host).run_ip_batch(&remove_copy).unwrap();
    assert!(has_address(&lab, host, floating));
    agent.detach().unwrap();
    assert!(!has_address(&lab, host, floating));
    assert!(has_address(&lab, host, foreign));
}

#[test]
fn with_a_heartbeat_cable_addresses_leave_a_cut_off_owner_and_stay_if_the_switch_fails() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    let peer = lab.netns(HOSTS[1]).name();
    let cable = format!("link add eth1 type veth peer name eth1 netns {peer}");
    lab.netns(HOSTS[0]).run_ip_batch(&cable).unwrap();
    let gossip_addresses = ["10.0.0.1", "10.0.0.2"];
    for (host, address) in HOSTS.into_iter().zip(gossip_addresses) {
        let commands = format!(
            "ip address add {address}/24 dev eth1; ip link set eth1 up; ping -c1 {CLIENT_ADDRESS}"
        );
        lab.netns(host).run_shell(&commands).unwrap();
    }
    let machines = [HOSTS[0], HOSTS[1], "client"];
    let _servers = machines.map(|machine| start_nginx(&lab, machine, "listen 80; listen [::]:80;"));
    let config = format!(
        "floating_addresses: [{{addresses: [{VIP}, '{VIP6}'], priority: {{nuc01: 150}}}}]
services: [{{frontend: '192.168.56.12:80', backends: ['{CLIENT_ADDRESS}:80']}}]"
    );
    let options = configure_agent(&lab, &config, "");
    let [first, _second] = start_members(&lab, options, gossip_addresses);
    wait_until_served_by(&lab, "nuc01");
    let fetch_from_service = || fetch(&lab, "client", "http://192.168.56.12/");
    wait_until("the service answers", || !fetch_from_service().is_empty());

    let list_events = || HOSTS.map(|host| read_events(&lab, host, &VIP.to_string()));
    let before = list_events();
    lab.replace_switch_table("outage", "drop\n").unwrap();
    sleep(Duration::from_secs(7));
    wait_for_own_finding(&first, "link-silent", "trouble", "eth0");
    lab.replace_switch_table("outage", "").unwrap();
    sleep(Duration::from_secs(5));
    wait_until_cleared(&first, "link-silent");
    assert_eq!(list_events(), before);

    for (cut_off, other) in [(HOSTS[0], HOSTS[1]), (HOSTS[1], HOSTS[0])] {
        lab.block_traffic(cut_off).unwrap();
        wait_until_served_by(&lab, other);
        let source = lab.topology().machine_address(other).unwrap();
        wait_until("the service answers through the other host", || {
            fetch_from_service() == format!("client {source}")
        });
        lab.unblock_traffic(cut_off).unwrap();
        wait_until_served_by(&lab, "nuc01");
    }
}

#[test]
fn a_move_resets_the_nat_connections_of_a_host_that_has_no_other_address_on_the_link() {
    let lab = GroupBuilder::nodes(2).with_dual_stack().build_hosts();
    let _backends = [("client", "listen 8080;"), ("nuc01", "listen 8081;")]
        .map(|(host, listen)| start_nginx(&lab, host, listen));
    let wan = lab.netns("lan");
    wan.run_ip_batch("link add wan up type bridge\naddress add 203.0.113.1/29 dev wan\n")
        .unwrap();
    for host in HOSTS {
        let netns = lab.netns(host);
        let cable = format!(
            "link add wan-{host} up master wan type veth peer name wan netns {}\n",
            netns.name()
        );
        wan.run_ip_batch(&cable).unwrap();
        netns.run_ip_batch("link set wan up\n").unwrap();
    }
    let config = format!(
        "floating_addresses: [{{addresses: [203.0.113.5/29], interface: wan, priority: {{nuc01: 150}}}}]
services:
- {{frontend: '203.0.113.5:80', backends: ['{CLIENT_ADDRESS}:8080']}}
- {{frontend: '203.0.113.5:81', backends: ['{NODE_ADDRESS}:8081']}}"
    );
    let options = configure_agent(&lab, &config, "");
    let [owner, _standby] = start_members(&lab, options, PAIR_ADDRESSES);
    wait_until("the first host serves the address", || {
        has_address(&lab, "nuc01", "203.0.113.5")
            && !fetch(&lab, "lan", "http://203.0.113.5/").is_empty()
    });
    let mut stream = probe::connect(wan, 0, "203.0.113.5:80".parse().unwrap()).unwrap();
    probe::query_pod_name(&mut stream).unwrap();
    sleep(Duration::from_secs(2));
    owner.run_cli(&["maintenance", "on"]).unwrap();
    wait_until("the idle connection is reset", || {
        let error = stream.take_error().unwrap();
        error.is_some_and(|error| error.kind() == ErrorKind::ConnectionReset)
    });

    // The new owner's own connections stay, although their backend runs on the previous owner.
    let mut stream = probe::connect(wan, 0, "203.0.113.5:81".parse().unwrap()).unwrap();
    probe::query_pod_name(&mut stream).unwrap();
    owner.restart().unwrap();
    sleep(Duration::from_secs(3));
    probe::query_pod_name(&mut stream).unwrap();
}
