//! Compares the addresses that the static program finds for a name with those that glibc finds.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, UdpSocket},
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
        let mut reply = query.into_reply();
        reply.set_flags(simple_dns::PacketFlag::RECURSION_AVAILABLE);
        match result {
            Ok(ip) if asks_for_ipv4 => reply.answers.push(ResourceRecord::new(
                question.qname,
                CLASS::IN,
                60,
                RData::A(ip.into()),
            )),
            Ok(_) => {}
            Err(code) => *reply.rcode_mut() = code,
        }
        if is_on_lan {
            sleep(LAN_SERVER_DELAY);
        }
        socket
            .send_to(&reply.build_bytes_vec().unwrap(), peer)
            .unwrap();
    }
}
