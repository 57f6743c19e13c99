//! Compares the addresses that the static program finds for a name with those that glibc finds.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    thread::{self, sleep},
    time::Duration,
};

use libtest_mimic::Failed;
use naru_lab::{Lab, Topology};
use naru_tests::PackagedHost;
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord, TYPE, rdata::RData};

/// The LAN's name server, which is slower than the public one.
const LAN_SERVER: &str = "192.168.56.1";
const PUBLIC_SERVER: &str = "192.168.56.2";
const LAN_SERVER_DELAY: Duration = Duration::from_millis(20);

/// The names of the LAN's server. The last byte of a name's address is its position here.
const LAN_NAMES: [&str; 7] = [
    "web.corp.test",
    "db.prod.corp.test",
    "both.prod",
    "both.prod.corp.test",
    "broken-aaaa.corp.test",
    "app.lab.test",
    "listed.corp.test",
];
const ASKED_NAMES: [&str; 10] = [
    "web",
    "web.corp.test",
    "db.prod",
    "both.prod",
    "broken-aaaa",
    "app",
    "listed",
    "refused.test",
    "failing.test",
    "missing.test",
];
const RESOLVER_SETTINGS: [&str; 4] = [
    "search corp.test lab.test",
    "domain corp.test",
    "search lab.test corp.test\noptions ndots:2",
    "",
];

/// The names whose first label tells [`serve_unreliably`] how to answer the query for A in `corp.test`. In `lab.test`,
/// a wildcard gives them another host.
const UNRELIABLE_NAMES: [&str; 7] = [
    "lost-once",
    "lost-twice",
    "late",
    "too-late-once",
    "failing",
    "without-aaaa",
    "absent-without-aaaa",
];
const TRUE_HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);
const WILDCARD_HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

pub(crate) fn compare_with_glibc_under_losses() -> Result<(), Failed> {
    let lab = Lab::build(Topology::with_node_count(1))?;
    let host = PackagedHost::boot(&lab, "nuc01");
    let socket = lab
        .netns("client")
        .run_inside(|| UdpSocket::bind((LAN_SERVER, 53)))??;
    let query_count = Arc::new(AtomicU32::new(0));
    let shared_count = Arc::clone(&query_count);
    thread::spawn(move || serve_unreliably(&socket, &shared_count));
    host.run_script(
        "apt-get install; rm -f /etc/resolv.conf; echo 'hosts: files dns' >/etc/nsswitch.conf",
    )?;
    // `naru check` waits three seconds for a name.
    let settings = "search corp.test lab.test\noptions timeout:1";
    host.write_file(
        "/etc/resolv.conf",
        &format!("nameserver {LAN_SERVER}\n{settings}"),
    );
    let mut distinct_results = BTreeSet::new();
    for name in UNRELIABLE_NAMES {
        host.write_file(
            "named.yaml",
            &format!("services: [{{frontend: 192.168.56.11:80, backends: [{name}:8080]}}]"),
        );
        let [of_glibc, of_naru] = [
            &format!("getent --no-addrconfig ahosts {name}"),
            "naru check named.yaml",
        ]
        .map(|command| {
            query_count.store(0, Ordering::Relaxed);
            host.run_script(&format!("{command} 2>&1 || true")).unwrap()
        });
        assert_eq!(
            list_backend_ips(&of_naru),
            list_backend_ips(&of_glibc),
            "{name}: {of_naru}"
        );
        distinct_results.extend(list_backend_ips(&of_glibc));
    }
    assert_eq!(distinct_results, [TRUE_HOST, WILDCARD_HOST].into());
    Ok(())
}

/// Answers queries as [`UNRELIABLE_NAMES`] says. `query_count` counts those for A in `corp.test`.
fn serve_unreliably(socket: &UdpSocket, query_count: &AtomicU32) {
    let mut buffer = [0; 1500];
    while let Ok((len, peer)) = socket.recv_from(&mut buffer) {
        let query = Packet::parse(&buffer[..len]).unwrap();
        let (name, asks_for_ipv4) = (
            query.questions[0].qname.to_string(),
            query.questions[0].qtype == TYPE::A.into(),
        );
        let label = name.strip_suffix(".corp.test");
        let earlier =
            query_count.fetch_add((asks_for_ipv4 && label.is_some()).into(), Ordering::Relaxed);
        let (result, delay_millis) = match (label, asks_for_ipv4, earlier) {
            (None, ..) => (Ok(WILDCARD_HOST), 0),
            (Some("without-aaaa" | "absent-without-aaaa"), false, _)
            | (Some("lost-once"), true, 0)
            | (Some("lost-twice"), true, 0 | 1) => continue,
            (Some("late"), true, _) => (Ok(TRUE_HOST), 600),
            (Some("too-late-once"), true, 0) => (Ok(TRUE_HOST), 1_300),
            (Some("failing"), true, _) => (Err(RCODE::ServerFailure), 0),
            (Some("absent-without-aaaa"), ..) => (Err(RCODE::NameError), 0),
            _ => (Ok(TRUE_HOST), 0),
        };
        let (reply, socket) = (build_reply(query, result), socket.try_clone().unwrap());
        thread::spawn(move || {
            sleep(Duration::from_millis(delay_millis));
            socket.send_to(&reply, peer).unwrap();
        });
    }
}

pub(crate) fn compare_with_glibc() -> Result<(), Failed> {
    let lab = Lab::build(Topology::with_node_count(1).with_client("public"))?;
    lab.write_hosts_file("nuc01", "10.7.7.7 listed\n")?;
    let host = PackagedHost::boot(&lab, "nuc01");
    for (machine, ip) in [("client", LAN_SERVER), ("public", PUBLIC_SERVER)] {
        let socket = lab
            .netns(machine)
            .run_inside(|| UdpSocket::bind((ip, 53)))??;
        thread::spawn(move || serve_names(&socket, ip == LAN_SERVER));
    }
    host.run_script(
        "apt-get install; rm -f /etc/resolv.conf; echo 'hosts: files dns' >/etc/nsswitch.conf",
    )?;
    let mut distinct_results = BTreeSet::new();
    for settings in RESOLVER_SETTINGS {
        host.write_file(
            "/etc/resolv.conf",
            &format!("nameserver {LAN_SERVER}\nnameserver {PUBLIC_SERVER}\n{settings}"),
        );
        for name in ASKED_NAMES {
            host.write_file(
                "named.yaml",
                &format!("services: [{{frontend: 192.168.56.11:80, backends: [{name}:8080]}}]"),
            );
            let of_glibc =
                host.run_script(&format!("getent --no-addrconfig ahosts {name} || true"))?;
            let of_naru = host.run_script("naru check named.yaml 2>&1 || true")?;
            let expected = list_backend_ips(&of_glibc);
            assert_eq!(
                list_backend_ips(&of_naru),
                expected,
                "{name} with `{settings}`: {of_naru}"
            );
            distinct_results.insert(expected);
        }
    }
    // Each name of the LAN but the one in the hosts file, that file's, the public address, and none.
    assert_eq!(
        distinct_results.len(),
        LAN_NAMES.len() + 2,
        "{distinct_results:?}"
    );
    Ok(())
}

fn list_backend_ips(output: &str) -> BTreeSet<Ipv4Addr> {
    let words = output.split(|character: char| !character.is_ascii_digit() && character != '.');
    let ips = words.filter_map(|word| word.parse::<Ipv4Addr>().ok());
    ips.filter(|ip| ip.octets()[0] != 192).collect()
}

/// Answers queries. The public server has one address for every name.
fn serve_names(socket: &UdpSocket, is_on_lan: bool) {
    let mut buffer = [0; 1500];
    while let Ok((len, peer)) = socket.recv_from(&mut buffer) {
        let query = Packet::parse(&buffer[..len]).unwrap();
        let question = query.questions[0].clone();
        let (name, asks_for_ipv4) = (question.qname.to_string(), question.qtype == TYPE::A.into());
        let position = (1..).zip(LAN_NAMES).find(|(_, known)| *known == name);
        let result = match position {
            _ if !is_on_lan => Ok(Ipv4Addr::new(203, 0, 113, 9)),
            Some(_) if name.starts_with("broken-aaaa") && !asks_for_ipv4 => {
                Err(RCODE::ServerFailure)
            }
            Some((position, _)) => Ok(Ipv4Addr::new(10, 0, 0, position)),
            None if name == "refused.test" => Err(RCODE::Refused),
            None if name == "failing.test" => Err(RCODE::ServerFailure),
            None => Err(RCODE::NameError),
        };
        if is_on_lan {
            sleep(LAN_SERVER_DELAY);
        }
        socket.send_to(&build_reply(query, result), peer).unwrap();
    }
}

/// Returns the reply for a name that has only this IPv4 address, or with this error.
fn build_reply(query: Packet<'_>, result: Result<Ipv4Addr, RCODE>) -> Vec<u8> {
    let question = query.questions[0].clone();
    let mut reply = query.into_reply();
    reply.set_flags(simple_dns::PacketFlag::RECURSION_AVAILABLE);
    match result {
        Ok(ip) if question.qtype == TYPE::A.into() => {
            let record = ResourceRecord::new(question.qname, CLASS::IN, 60, RData::A(ip.into()));
            reply.answers.push(record);
        }
        Ok(_) => {}
        Err(code) => *reply.rcode_mut() = code,
    }
    reply.build_bytes_vec().unwrap()
}
