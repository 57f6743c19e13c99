//! Traces packets through the recorded rules of common firewalls.
#![allow(clippy::panic, clippy::unwrap_used)]

pub(super) mod recording;

use lb_common::Protocol;

use self::recording::check_rules;
use super::{
    DroppingRule, EPHEMERAL_PORT, FilterStage, FilterTracer, ForwardEnd, Interface, PacketKind,
    PossibleEffects, Sources, TracedPacket,
};

const CLIENT: &str = "203.0.113.7/32";
const BANNED_CLIENT: &str = "198.51.100.7/32";
const INTERNAL_CLIENT: &str = "10.1.2.3/32";
const ANY_CLIENT: &str = "0.0.0.0/0";
const ACCEPTED: &str = "accepted";

/// Checks the same rules as iptables-nft and as iptables-legacy load them. `check` also gets the suffix that the
/// tracer gives the command.
fn check_both_backends(file: &str, check: impl Fn(&mut FilterTracer, &str) + Sync) {
    let tool = if file.ends_with('6') {
        "ip6tables"
    } else {
        "iptables"
    };
    for (backend, suffix) in [("nft", ""), ("legacy", "-legacy")] {
        check_rules(&format!("{tool}-{backend}-restore"), file, |tracer| {
            check(tracer, suffix);
        });
    }
}

fn name_interface(index: u32, name: &str) -> Option<Interface> {
    let name = name.to_owned();
    Some(Interface { index, name })
}

/// Returns a SYN that arrives on `eth0` for the host.
fn build_syn_to(sources: &str, destination: &str) -> TracedPacket {
    TracedPacket {
        ingress: name_interface(2, "eth0"),
        egress: None,
        sources: sources.parse().unwrap(),
        source_port: EPHEMERAL_PORT,
        destination: destination.parse().unwrap(),
        dnat_to: None,
        protocol: Protocol::Tcp,
        kind: PacketKind::First,
    }
}

fn build_syn(sources: &str, port: u16) -> TracedPacket {
    build_syn_to(sources, &format!("192.0.2.10:{port}"))
}

fn build_datagram(port: u16) -> TracedPacket {
    TracedPacket {
        protocol: Protocol::Udp,
        ..build_syn(CLIENT, port)
    }
}

/// Returns a SYN that reaches netfilter with the address of a `backend` behind `egress`, as after Naru's DNAT.
fn build_forwarded_syn(sources: &str, egress: &str, backend: &str) -> TracedPacket {
    TracedPacket {
        egress: name_interface(3, egress),
        ..build_syn_to(sources, backend)
    }
}

/// Returns a SYN that the nat table sends to a pod.
fn build_syn_with_dnat() -> TracedPacket {
    TracedPacket {
        egress: name_interface(3, "cni0"),
        dnat_to: "10.244.0.5:8080".parse().ok(),
        ..build_syn(CLIENT, 80)
    }
}

fn build_data(syn: TracedPacket) -> TracedPacket {
    TracedPacket {
        kind: PacketKind::Data,
        ..syn
    }
}

/// Asserts the verdict on each packet, with the chain and the number of the rule that the tracer names.
#[track_caller]
fn assert_verdicts(tracer: &mut FilterTracer, cases: &[(TracedPacket, &str)]) {
    let name_rule = |rule: DroppingRule| match rule.handle_and_number {
        Some((_, number)) => format!("{} {number}", rule.chain.name),
        None => format!("the policy of {}", rule.chain.name),
    };
    for (packet, expected) in cases {
        let trace = tracer.trace_packet(packet).unwrap();
        let verdict = match (trace.certain_drop, trace.possible_drop) {
            (Some(rule), _) if rule.is_ban => format!("banned by {}", name_rule(rule)),
            (Some(rule), _) => format!("dropped by {}", name_rule(rule)),
            (None, Some(rule)) => format!("at risk from {}", name_rule(rule)),
            (None, None) => ACCEPTED.to_owned(),
        };
        assert_eq!(verdict, *expected, "{packet:?}");
    }
}

fn find_drop(tracer: &mut FilterTracer, packet: &TracedPacket) -> DroppingRule {
    tracer.trace_packet(packet).unwrap().certain_drop.unwrap()
}

fn suggest_command(tracer: &mut FilterTracer, packet: &TracedPacket) -> String {
    find_drop(tracer, packet)
        .suggest_accept_command(packet, None)
        .unwrap()
}

/// Returns what the rules up to INPUT may do to any client of a TCP port.
fn find_effects(tracer: &mut FilterTracer, port: u16) -> PossibleEffects {
    let packet = build_syn(ANY_CLIENT, port);
    tracer
        .find_possible_effects(Some(&packet), FilterStage::Input)
        .unwrap()
}

#[test]
fn ufw_drops_by_its_policy_unless_a_users_rule_decides() {
    check_both_backends("ufw.rules", |tracer, _| {
        let by_policy = "dropped by the policy of INPUT";
        let to_closed_pod = build_forwarded_syn(CLIENT, "cni0", "10.244.0.5:9090");
        assert_verdicts(
            tracer,
            &[
                (build_syn(CLIENT, 80), ACCEPTED),
                (build_syn(CLIENT, 81), by_policy),
                (build_data(build_syn(CLIENT, 81)), ACCEPTED),
                (build_syn(CLIENT, 8010), ACCEPTED),
                (build_syn(CLIENT, 8011), by_policy),
                (build_syn(CLIENT, 8443), ACCEPTED),
                (build_syn(BANNED_CLIENT, 80), "banned by ufw-user-input 1"),
                (build_syn(ANY_CLIENT, 80), "at risk from ufw-user-input 1"),
                (build_syn(INTERNAL_CLIENT, 5432), ACCEPTED),
                (build_syn(CLIENT, 5432), by_policy),
                (build_syn(CLIENT, 22), "at risk from ufw-user-limit 1"),
                (build_datagram(53), ACCEPTED),
                (build_datagram(80), by_policy),
                (build_datagram(137), "dropped by ufw-skip-to-policy-input 1"),
                (
                    build_forwarded_syn(CLIENT, "cni0", "10.244.0.5:8080"),
                    ACCEPTED,
                ),
                (to_closed_pod.clone(), "dropped by the policy of FORWARD"),
            ],
        );
        let mut trace_port = |port| tracer.trace_packet(&build_syn(CLIENT, port)).unwrap();
        assert!(trace_port(80).is_port_opened && !trace_port(81).is_port_opened);
        assert!(trace_port(5432).is_outside_allow_list && !trace_port(81).is_outside_allow_list);
        assert_eq!(
            suggest_command(tracer, &build_syn(BANNED_CLIENT, 80)),
            "ufw prepend allow in on eth0 proto tcp from 198.51.100.7/32 to 192.0.2.10 port 80"
        );
        assert_eq!(
            suggest_command(tracer, &to_closed_pod),
            "ufw route allow in on eth0 proto tcp from 203.0.113.7/32 to 10.244.0.5 port 9090"
        );
        let effects = find_effects(tracer, 80);
        assert!(
            effects.may_stop && effects.tests_address_type && !effects.tests_address_of_interface
        );
    });
}

#[test]
fn docker_forwards_only_to_published_ports_and_leaves_the_hosts_ports_open() {
    check_both_backends("docker.rules", |tracer, suffix| {
        let to_container = |sources, backend| build_forwarded_syn(sources, "docker0", backend);
        let (unpublished, guarded) = (
            to_container(CLIENT, "172.17.0.2:81"),
            to_container(CLIENT, "172.17.0.3:80"),
        );
        assert_verdicts(
            tracer,
            &[
                (build_syn(BANNED_CLIENT, 80), ACCEPTED),
                (to_container(CLIENT, "172.17.0.2:80"), ACCEPTED),
                (
                    to_container(BANNED_CLIENT, "172.17.0.2:80"),
                    "banned by DOCKER-USER 1",
                ),
                (unpublished.clone(), "dropped by DOCKER 2"),
                (guarded.clone(), "dropped by PREROUTING 1"),
                (
                    build_forwarded_syn(CLIENT, "cni0", "10.244.0.5:80"),
                    "dropped by the policy of FORWARD",
                ),
            ],
        );
        assert_eq!(find_drop(tracer, &guarded).stage, FilterStage::BeforeDnat);
        assert_eq!(
            suggest_command(tracer, &unpublished),
            format!(
                "iptables{suffix} -t filter -I DOCKER 2 -i eth0 -s 203.0.113.7/32 -d 172.17.0.2 -p tcp \
                 --dport 81 -j ACCEPT"
            )
        );
        assert!(!find_effects(tracer, 80).may_stop);
    });
}

#[test]
fn the_chains_of_kube_proxy_count_only_on_the_way_to_a_pod() {
    check_both_backends("kube-proxy.rules", |tracer, _| {
        let to_pod = build_forwarded_syn(CLIENT, "cni0", "10.244.0.5:8080");
        assert_verdicts(
            tracer,
            &[
                (build_syn(CLIENT, 80), ACCEPTED),
                (build_syn_with_dnat(), ACCEPTED),
                (to_pod.clone(), "dropped by the policy of FORWARD"),
                (build_data(to_pod), ACCEPTED),
            ],
        );
        assert!(!find_effects(tracer, 80).may_stop);
    });
}

#[test]
fn a_goto_skips_the_rest_of_an_ipv6_chain_which_sees_no_ipv4() {
    check_both_backends("server.rules6", |tracer, suffix| {
        let (client, open) = ("2001:db8:1::7/128", "[2001:db8::10]:443");
        let closed = build_syn_to(client, "[2001:db8::10]:80");
        let on_vpn = TracedPacket {
            ingress: name_interface(4, "wg0"),
            ..build_syn_to(client, open)
        };
        assert_verdicts(
            tracer,
            &[
                (build_syn_to(client, open), ACCEPTED),
                (
                    build_syn_to("2001:db8:bad::7/128", open),
                    "banned by INPUT 1",
                ),
                (closed.clone(), "dropped by INPUT 3"),
                (on_vpn, "dropped by INPUT 3"),
                (build_syn(CLIENT, 80), ACCEPTED),
            ],
        );
        assert_eq!(
            suggest_command(tracer, &closed),
            format!(
                "ip6tables{suffix} -t filter -I INPUT 3 -i eth0 -s 2001:db8:1::7/128 -d 2001:db8::10 -p tcp \
                 --dport 80 -j ACCEPT"
            )
        );
    });
}

#[test]
fn debians_default_has_no_effect() {
    check_rules("nft", "debian.nft", |tracer| {
        assert_eq!(tracer.base_chains.len(), 3);
        assert_verdicts(
            tracer,
            &[
                (build_syn(ANY_CLIENT, 80), ACCEPTED),
                (
                    build_forwarded_syn(ANY_CLIENT, "cni0", "10.244.0.5:80"),
                    ACCEPTED,
                ),
            ],
        );
        let effects = tracer.find_possible_effects(None, FilterStage::Input);
        assert_eq!(effects.unwrap(), PossibleEffects::default());
    });
}

#[test]
fn firewalld_rejects_in_the_zone_of_the_packet() {
    check_rules("nft", "firewalld.nft", |tracer| {
        assert_eq!(
            describe_forward_questions(tracer, "eth0"),
            "no ban, reported: false"
        );
        let (by_zone, ipv6_client) = ("dropped by filter_IN_public 3", "2001:db8:1::7/128");
        assert_verdicts(
            tracer,
            &[
                (build_syn(CLIENT, 80), ACCEPTED),
                (build_syn(CLIENT, 8010), ACCEPTED),
                (build_syn(CLIENT, 8011), by_zone),
                (build_data(build_syn(CLIENT, 8011)), ACCEPTED),
                (build_syn(INTERNAL_CLIENT, 8011), ACCEPTED),
                (
                    build_syn(BANNED_CLIENT, 80),
                    "banned by filter_IN_public_deny 1",
                ),
                (build_syn_to(ipv6_client, "[2001:db8::10]:80"), ACCEPTED),
                (build_syn_to(ipv6_client, "[2001:db8::10]:81"), by_zone),
                (build_syn_with_dnat(), ACCEPTED),
                (
                    build_forwarded_syn(CLIENT, "cni0", "10.244.0.5:80"),
                    "dropped by filter_FWD_public 1",
                ),
            ],
        );
        assert_eq!(
            suggest_command(tracer, &build_syn(CLIENT, 8011)),
            "firewall-cmd --permanent --zone=public --add-rich-rule='rule family=ipv4 source \
             address=203.0.113.7/32 destination address=192.0.2.10 port port=8011 protocol=tcp accept' \
             && firewall-cmd --reload"
        );
    });
}

#[test]
fn sets_and_verdict_maps_are_looked_up_in_the_kernel() {
    check_rules("nft", "sets.nft", |tracer| {
        let (by_policy, banned) = (
            "dropped by the policy of input",
            build_syn(BANNED_CLIENT, 80),
        );
        assert_verdicts(
            tracer,
            &[
                (build_syn(CLIENT, 80), ACCEPTED),
                (build_datagram(53), ACCEPTED),
                (build_datagram(80), by_policy),
                (build_syn(CLIENT, 53), by_policy),
                (build_syn(CLIENT, 22), "at risk from ssh 1"),
                (build_syn(CLIENT, 23), "dropped by input 2"),
                (banned.clone(), "banned by early 1"),
                (build_syn(ANY_CLIENT, 80), "at risk from early 1"),
            ],
        );
        assert_eq!(
            find_drop(tracer, &banned).to_string(),
            "the rule with handle 6 in chain `inet host early`"
        );
        assert_eq!(
            suggest_command(tracer, &banned),
            "nft insert rule inet host early position 6 iifname eth0 ip saddr 198.51.100.7/32 ip daddr 192.0.2.10 \
             tcp dport 80 accept"
        );
        assert!(find_effects(tracer, 25).may_defer && !find_effects(tracer, 80).may_defer);
    });
}

fn list_networks(sources: &Sources) -> String {
    Vec::from_iter(sources.list_networks().map(|network| network.to_string())).join(" ")
}

/// Describes the forward questions about the clients on `interface`.
fn describe_forward_questions(tracer: &mut FilterTracer, interface: &str) -> String {
    let translated = TracedPacket {
        ingress: name_interface(2, interface),
        egress: name_interface(3, "flannel.1"),
        ..build_syn_with_dnat()
    };
    let lan = "192.0.2.0/24".parse::<ipnet::IpNet>().unwrap().into();
    let bans = tracer.find_bans(translated, &lan).unwrap();
    let Some(priority) = bans.find_last_priority() else {
        return format!(
            "no ban, reported: {}",
            bans.find_drop_outside(&Sources::default()).is_some()
        );
    };
    let questions = tracer
        .plan_forward_questions(&bans, ForwardEnd::AtPriority(priority))
        .unwrap();
    format!(
        "asks [{}] with {:#x}, reported: {}",
        list_networks(&questions.clients),
        questions.mark,
        questions.bypassed.is_some()
    )
}

#[test]
fn a_forward_question_is_asked_only_where_nothing_but_a_ban_can_drop_it() {
    check_both_backends("node.rules", |tracer, _| {
        for (interface, expected) in [
            ("eth0", "no ban, reported: false"),
            ("noproxy", "no ban, reported: false"),
            ("pods", "no ban, reported: false"),
            ("noproxy-vpn", "no ban, reported: true"),
            (
                "noproxy-ban",
                "asks [198.51.100.0/24] with 0x0, reported: false",
            ),
            (
                "range",
                "asks [198.51.100.5/32 198.51.100.6/31 198.51.100.8/31] with 0x0, reported: false",
            ),
            ("list", "asks [0.0.0.0/0] with 0x4000, reported: false"),
            ("noproxy-list", "asks [] with 0x0, reported: true"),
            ("original", "asks [] with 0x0, reported: true"),
            ("public", "asks [] with 0x0, reported: true"),
            ("marked", "no ban, reported: true"),
            ("early", "asks [192.0.2.7/32] with 0x0, reported: false"),
            ("ufw", "asks [0.0.0.0/0] with 0x0, reported: false"),
        ] {
            assert_eq!(
                describe_forward_questions(tracer, interface),
                expected,
                "{interface}"
            );
        }
        let of_allow_list = describe_forward_questions(tracer, "allow");
        assert!(
            of_allow_list.contains(" 192.0.3.0/24 ") && !of_allow_list.contains("192.0.2.0"),
            "{of_allow_list}"
        );
    });
}

#[test]
fn only_the_clients_that_a_rule_can_match_have_its_effect() {
    check_rules("nft", "telephones.nft", |tracer| {
        assert_eq!(
            describe_forward_questions(tracer, "eth0"),
            "no ban, reported: true"
        );
        for (port, expected) in [
            (1, "10.1.0.0/25 10.1.1.0/24 10.9.0.7/32 224.0.0.0/3"),
            (2, "10.2.0.1/32 10.2.0.3/32"),
            (3, "10.3.0.2/31 10.3.0.4/31"),
            (4, "10.4.0.1/32"),
            (5, "128.0.0.0/1"),
            (6, "10.6.0.0/20"),
            (7, ""),
        ] {
            let clients =
                tracer.sort_clients_by_effect(&build_syn(ANY_CLIENT, port), FilterStage::Input);
            assert_eq!(
                list_networks(&clients.unwrap().with_new_tos),
                expected,
                "{port}"
            );
        }
        let clients = tracer.sort_clients_by_effect(
            &build_syn_to("::/0", "[2001:db8::10]:7"),
            FilterStage::Input,
        );
        assert_eq!(
            list_networks(&clients.unwrap().with_new_tos),
            "2001:db8::/32"
        );
    });
}
