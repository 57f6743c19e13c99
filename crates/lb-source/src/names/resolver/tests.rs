//! The tier `control` compares the static program with glibc itself.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord, TYPE, rdata::RData};

use super::*;

#[derive(Clone, Copy)]
enum Reply {
    /// An A record for 10.0.0.N behind a CNAME, and a record of an unrelated name.
    Address(u8),
    /// As `Address`, but only over TCP.
    Truncated(u8),
    Code(RCODE),
    Silence,
}

use Reply::{Address, Code, Silence, Truncated};

const NXDOMAIN: Reply = Code(RCODE::NameError);

/// Decides a server's reply from the name, and from whether the query is for an A record.
type Zone = fn(&str, bool) -> Reply;

fn build_reply(query: &[u8], zone: Zone, is_tcp: bool) -> Option<Vec<u8>> {
    let query = Packet::parse(query).unwrap();
    let question = query.questions[0].clone();
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    match zone(
        &question.qname.to_string(),
        question.qtype == TYPE::A.into(),
    ) {
        Truncated(_) if !is_tcp => reply.set_flags(PacketFlag::TRUNCATION),
        Address(host) | Truncated(host) => {
            let [target, unrelated] = ["Target.test", "other.test"].map(Name::new_unchecked);
            let address = |host| RData::A(Ipv4Addr::new(10, 0, 0, host).into());
            let records = [
                (question.qname.clone(), RData::CNAME(target.into())),
                (Name::new_unchecked("target.test"), address(host)),
                (unrelated, address(99)),
            ];
            reply.answers = records
                .map(|(name, data)| ResourceRecord::new(name, CLASS::IN, 60, data))
                .into();
        }
        Code(code) => *reply.rcode_mut() = code,
        Silence => return None,
    }
    reply.questions.push(question);
    Some(reply.build_bytes_vec().unwrap())
}

fn start_server(zone: Zone) -> SocketAddr {
    let bind_both = |_| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Some((
            UdpSocket::bind(listener.local_addr().unwrap()).ok()?,
            listener,
        ))
    };
    let (socket, listener) = (0..100).find_map(bind_both).unwrap();
    let address = socket.local_addr().unwrap();
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            socket.send_to(b"no DNS message", client).unwrap();
            if let Some(reply) = build_reply(&query[..length], zone, false) {
                socket.send_to(&reply, client).unwrap();
            }
        }
    });
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut query = [0; 512];
            let length = stream.read(&mut query).unwrap();
            let reply = build_reply(&query[2..length], zone, true).unwrap();
            let length = (reply.len() as u16).to_be_bytes();
            stream.write_all(&[&length[..], &reply].concat()).unwrap();
        }
    });
    address
}

/// Returns the one address that `name` gets, or the error.
fn resolve(name: &str, resolv_conf: &str, zones: &[Zone]) -> String {
    let config = ResolverConfig {
        name_servers: zones.iter().copied().map(start_server).collect(),
        ..ResolverConfig::parse(
            &format!("options timeout:1 attempts:1\n{resolv_conf}"),
            "nuc01",
        )
    };
    match search_dns(name, &config) {
        Ok(addresses) => Vec::from_iter(addresses.iter().map(ToString::to_string)).join(" "),
        Err(error) => error,
    }
}

#[test]
fn the_second_name_server_counts_only_if_the_first_fails() {
    let resolve_with = |first: Zone| resolve("web.test", "", &[first, |_, _| Address(2)]);
    let slow: Zone = |_, _| {
        thread::sleep(Duration::from_millis(20));
        Address(1)
    };
    assert_eq!(resolve_with(slow), "10.0.0.1");
    assert_eq!(resolve_with(|_, _| Truncated(1)), "10.0.0.1");
    assert_eq!(resolve_with(|_, _| NXDOMAIN), "DNS has no address for it");
    assert_eq!(resolve_with(|_, _| Code(RCODE::ServerFailure)), "10.0.0.2");
    assert_eq!(resolve_with(|_, _| Code(RCODE::Refused)), "10.0.0.2");
    assert_eq!(resolve_with(|_, _| Silence), "10.0.0.2");
}

#[test]
fn a_failed_query_for_ipv6_keeps_the_ipv4_address() {
    let zones: [Zone; 3] = [
        |_, is_v4| if is_v4 { Address(1) } else { NXDOMAIN },
        |_, is_v4| {
            if is_v4 {
                Address(1)
            } else {
                Code(RCODE::ServerFailure)
            }
        },
        |_, is_v4| if is_v4 { Address(1) } else { Silence },
    ];
    for zone in zones {
        assert_eq!(
            resolve("web.test", "", &[zone, |_, _| Address(2)]),
            "10.0.0.1"
        );
    }
}

#[test]
fn an_empty_answer_beside_a_lost_one_leads_to_no_other_host() {
    fn answer(name: &str, is_v4: bool) -> Reply {
        static IS_FIRST_QUERY: AtomicBool = AtomicBool::new(true);
        match (name.trim_end_matches(".lan"), is_v4) {
            _ if name.ends_with(".wildcard") => Address(9),
            ("once.test", true) if !IS_FIRST_QUERY.swap(false, Ordering::Relaxed) => Address(1),
            ("once.test" | "lost.test" | "lost" | "denied.test", true)
            | ("only-v6" | "absent", false) => Silence,
            ("denied.test", false) | ("absent", true) => NXDOMAIN,
            ("failing", true) => Code(RCODE::ServerFailure),
            _ => Code(RCODE::NoError),
        }
    }
    let lost = "the name server 127.0.0.1 does not answer the query for A";
    thread::scope(|scope| {
        for (name, expected) in [
            ("once.test", "10.0.0.1"),
            ("lost.test", lost),
            ("lost", lost),
            ("denied.test", lost),
            (
                "only-v6",
                "the name server 127.0.0.1 does not answer the query for AAAA",
            ),
            ("absent", "10.0.0.9"),
            ("failing", "10.0.0.9"),
        ] {
            scope.spawn(move || {
                let found = resolve(name, "search lan wildcard", &[answer, |_, _| Address(2)]);
                assert_eq!(found, expected, "{name}");
            });
        }
    });
}

#[test]
fn search_domains_apply_before_or_after_the_name_itself() {
    let zone: Zone = |name, _| match name {
        "web" | "web.prod" => Address(1),
        "web.lan" | "web.prod.lan" | "db.prod.lan" => Address(2),
        "db.prod.broken" => Code(RCODE::ServerFailure),
        "db.prod.closed" => Code(RCODE::Refused),
        _ => NXDOMAIN,
    };
    for (name, resolv_conf, expected) in [
        ("db.prod", "search other broken lan", "10.0.0.2"),
        (
            "db.prod",
            "search closed lan",
            "the name server 127.0.0.1 refuses the query",
        ),
        ("db.prod.", "search lan", "DNS has no address for it"),
        ("web.prod", "search lan", "10.0.0.1"),
        ("web.prod", "search lan\noptions ndots:2", "10.0.0.2"),
        ("web", "search other\ndomain lan.", "10.0.0.2"),
        ("web", "search . lan", "10.0.0.1"),
        ("web", "search other", "10.0.0.1"),
        (
            "web",
            "search other\noptions no-tld-query",
            "DNS has no address for it",
        ),
    ] {
        assert_eq!(
            resolve(name, resolv_conf, &[zone]),
            expected,
            "{name}: {resolv_conf}"
        );
    }
}

#[test]
fn unusable_lines_of_resolv_conf_leave_the_defaults() {
    let text = "#nameserver 10.0.0.9\n; search no\nnameserver what\nsearch \noptions ndots:x timeout:99 inet6\n";
    let config = ResolverConfig::parse(text, "nuc01.lan");
    assert_eq!(config.name_servers, ["127.0.0.1:53".parse().unwrap()]);
    assert_eq!(
        (&config.search_domains[..], config.ndots),
        (&["lan".to_owned()][..], 1)
    );
    assert_eq!(config.timeout, Duration::from_secs(30));
    let text = "nameserver\tfe80::1%lo # router\r\nnameserver ::1\nnameserver 10.0.0.1\nnameserver 10.0.0.2";
    let expected = ["[fe80::1%1]:53", "[::1]:53", "10.0.0.1:53"].map(|text| text.parse().unwrap());
    assert_eq!(ResolverConfig::parse(text, "nuc01").name_servers, expected);
}

#[test]
fn the_hosts_file_gives_all_addresses_of_a_name_in_the_order_of_nsswitch() {
    let hosts = "10.0.0.1 web.lan Web # db\nfd00::1\tweb\r\n#10.0.0.3 web\nbroken web\n";
    let expected = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
    assert_eq!(find_in_hosts_file(hosts, "web"), Ok(expected.into()));
    assert!(find_in_hosts_file(hosts, "db").is_err());
    let usual = [Source::Files, Source::Dns];
    assert_eq!(list_sources(""), usual);
    assert_eq!(
        list_sources("hosts: files mdns4_minimal [NOTFOUND=return] dns"),
        usual
    );
    assert_eq!(
        list_sources("hosts: resolve [!UNAVAIL=return] files dns"),
        usual
    );
    assert_eq!(
        list_sources("# hosts: files\nhosts:\tdns files"),
        [Source::Dns, Source::Files]
    );
}
