//! Tests the ARP (RFC 826) and neighbour discovery (RFC 4861) responder for claimed VIPs.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use lb_datapath::ArpResponderDeadline;
use lb_model::InterfacesByVip;
use naru_tests::wire::ArpFrame;

use crate::{
    common::{frame::FragmentSpec, node::find_device, wire::ip_octets},
    prelude::*,
};

const VIP: [u8; 4] = [192, 168, 56, 11];
const VIP6: &str = "fd00::11";
const CLIENT6: &str = "fd00::1";
const SOLICITED_NODE_IP: &str = "ff02::1:ff00:11";
const SOLICITED_NODE_MAC: [u8; 6] = [0x33, 0x33, 0xff, 0, 0, 0x11];
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x99];
const MINUTE: Duration = Duration::from_secs(60);

/// Returns the client's broadcast ARP request for the VIP.
fn arp_request() -> ArpFrame {
    ArpFrame {
        dst_mac: BROADCAST_MAC,
        src_mac: CLIENT_MAC,
        operation: 1,
        sender_mac: CLIENT_MAC,
        sender_ip: [192, 168, 56, 1],
        target_mac: [0; 6],
        target_ip: VIP,
    }
}

/// Returns the expected ARP reply to `request` from the interface with the MAC address `mac`.
fn arp_reply(request: &ArpFrame, mac: [u8; 6]) -> Vec<u8> {
    let reply = ArpFrame {
        dst_mac: CLIENT_MAC,
        src_mac: mac,
        operation: 2,
        sender_mac: mac,
        sender_ip: VIP,
        target_mac: CLIENT_MAC,
        target_ip: request.sender_ip,
    };
    reply.to_bytes()
}

/// The fields of a neighbour solicitation that tests modify to make it invalid.
#[derive(Clone)]
struct NeighbourSolicitation {
    dst_mac: [u8; 6],
    src: &'static str,
    dst: &'static str,
    hop_limit: u8,
    icmp_type: u8,
    code: u8,
    target: &'static str,
    options: Vec<u8>,
}

/// Returns the client's valid neighbour solicitation for the VIP, sent to the solicited-node
/// multicast address.
fn valid_solicitation() -> NeighbourSolicitation {
    NeighbourSolicitation {
        dst_mac: SOLICITED_NODE_MAC,
        src: CLIENT6,
        dst: SOLICITED_NODE_IP,
        hop_limit: 255,
        icmp_type: 135,
        code: 0,
        target: VIP6,
        options: source_mac_option(CLIENT_MAC),
    }
}

impl NeighbourSolicitation {
    fn to_packet(&self) -> Packet {
        let body = [
            ip_octets(parse_addr(self.target).ip()),
            self.options.clone(),
        ]
        .concat();
        let message = icmp(self.src, self.dst, (self.icmp_type, self.code, 0), &body);
        message
            .with_ttl(self.hop_limit)
            .with_macs(CLIENT_MAC, self.dst_mac)
    }
}

/// Encodes an NDP source link-layer address option.
fn source_mac_option(mac: [u8; 6]) -> Vec<u8> {
    [&[1, 1], &mac[..]].concat()
}

/// Returns the node's expected neighbour advertisement for the VIP, with the flag byte `flags`.
fn neighbour_advertisement(dst_mac: [u8; 6], dst: &str, flags: u32) -> Packet {
    let body = [&ip_octets(parse_addr(VIP6).ip())[..], &[2, 1], &NODE_MAC].concat();
    let message = icmp(VIP6, dst, (136, 0, flags << 24), &body);
    message.with_ttl(255).with_macs(NODE_MAC, dst_mac)
}

fn claims_on_interfaces(names: &[&str]) -> InterfacesByVip {
    let ifindexes: BTreeSet<u32> = names.iter().map(|name| ifindex_of(name)).collect();
    InterfacesByVip::from([
        (VIP.into(), ifindexes.clone()),
        (parse_addr(VIP6).ip(), ifindexes),
    ])
}

/// Returns a node that claims the IPv4 and the IPv6 VIP on the uplink, and the handle that renews
/// its responder deadline.
fn node_with_claimed_vips() -> (TestNode, ArpResponderDeadline) {
    let mut node =
        TestNode::new(&FAMILIES.map(|family| rr_service(&[family.vip], &family.local_pods)));
    node.datapath
        .set_arp_ndp_addresses(&claims_on_interfaces(&["uplink"]))
        .unwrap();
    let lease = node.datapath.services.open_arp_deadline_handle();
    lease.renew(MINUTE).unwrap();
    (node, lease)
}

/// Returns the uplink's request and response counters for the IPv4 VIP and the IPv6 VIP.
fn arp_ndp_counters(node: &TestNode) -> [(u64, u64); 2] {
    let counts = node.datapath.services.arp_ndp_counters().unwrap();
    [IpAddr::from(VIP), parse_addr(VIP6).ip()].map(|vip| {
        let count = counts[&(vip, ifindex_of("uplink"))];
        (count.requests, count.responses)
    })
}

pub(crate) fn register_tests() {
    case("ARP: a request for a claimed VIP gets a unicast reply").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        let mut unicast = arp_request();
        unicast.dst_mac = NODE_MAC;
        let mut probe = arp_request();
        probe.sender_ip = [0; 4];
        for request in [arp_request(), unicast, probe] {
            for pad in [vec![], vec![0x5a; 18]] {
                let frame = [request.to_bytes(), pad.clone()].concat();
                let out = [arp_reply(&request, NODE_MAC), pad].concat();
                node.assert_output(first_hook(), &frame, ArpAnswered, &out);
            }
        }
        assert_eq!(arp_ndp_counters(&node), [(6, 6), (0, 0)]);
    });
    case("ARP and NDP: a request with a priority tag (VLAN 0) is answered untagged")
        .register_for_xdp(|| {
            let (mut node, _lease) = node_with_claimed_vips();
            let add_tag =
                |frame: Vec<u8>| [&frame[..12], &[0x81, 0, 0xa0, 0], &frame[12..]].concat();
            let mut request = arp_request();
            let reply = arp_reply(&request, NODE_MAC);
            node.assert_output(
                first_hook(),
                &add_tag(request.to_bytes()),
                ArpAnswered,
                &reply,
            );
            let solicitation = add_tag(valid_solicitation().to_packet().to_bytes());
            let advertisement = neighbour_advertisement(CLIENT_MAC, CLIENT6, 0x40);
            node.assert_output(first_hook(), &solicitation, NdpAnswered, &advertisement);
            request.target_ip = [192, 168, 56, 12];
            node.assert_ingress_unchanged("another address", &add_tag(request.to_bytes()), NotIp);
        });
    case("ARP: anything but a valid request for a claimed VIP passes to the stack").register(
        || {
            let (mut node, _lease) = node_with_claimed_vips();
            type Mutation = fn(&mut ArpFrame);
            let cases: [(&str, Mutation); 8] = [
                ("a reply", |request| request.operation = 2),
                ("another address", |request| {
                    request.target_ip = [192, 168, 56, 12];
                }),
                ("a gratuitous ARP", |request| request.sender_ip = VIP),
                ("to another host's MAC", |request| {
                    request.dst_mac = OTHER_MAC;
                }),
                ("to a multicast MAC", |request| {
                    request.dst_mac = [1, 0, 0x5e, 0, 0, 1];
                }),
                ("broadcast sender MAC", |request| {
                    request.sender_mac = BROADCAST_MAC;
                }),
                ("zero sender MAC", |request| request.sender_mac = [0; 6]),
                ("this interface's MAC as sender", |request| {
                    request.sender_mac = NODE_MAC;
                }),
            ];
            for (description, mutate) in cases {
                let mut frame = arp_request();
                mutate(&mut frame);
                node.assert_ingress_unchanged(description, &frame.to_bytes(), NotIp);
            }
            let valid = arp_request().to_bytes();
            for (description, offset, byte) in [
                ("not ARP", 13, 0x07),
                ("not Ethernet", 15, 6),
                ("not IPv4", 16, 0x86),
                ("wrong hardware address length", 18, 8),
                ("wrong protocol address length", 19, 16),
            ] {
                let mut frame = valid.clone();
                frame[offset] = byte;
                node.assert_ingress_unchanged(description, &frame, NotIp);
            }
            for len in 14..42 {
                node.assert_ingress_unchanged("truncated", &valid[..len].to_vec(), NotIp);
            }
            let tagged = [&valid[..12], &[0x81, 0x00, 0, 10], &valid[12..]].concat();
            node.assert_ingress_unchanged("tagged", &tagged, NotIp);
            node.assert_unchanged(TcEgress, &valid, NotIp);
            assert_eq!(arp_ndp_counters(&node)[0], (0, 0));
        },
    );
    case("NDP: a solicitation for a claimed VIP gets an advertisement").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        let nonce = [
            &[14, 1, 1, 2, 3, 4, 5, 6][..],
            &source_mac_option(CLIENT_MAC),
        ]
        .concat();
        let long = [&nonce[..], &[14, 2][..], &[7; 14]].concat();
        for (dst, dst_mac) in [
            (SOLICITED_NODE_IP, SOLICITED_NODE_MAC),
            (SOLICITED_NODE_IP, NODE_MAC),
            (VIP6, NODE_MAC),
        ] {
            for options in [&source_mac_option(CLIENT_MAC), &nonce, &long] {
                let options = options.clone();
                let request = NeighbourSolicitation {
                    dst,
                    dst_mac,
                    options,
                    ..valid_solicitation()
                };
                let mut request = request.to_packet();
                let out = neighbour_advertisement(CLIENT_MAC, CLIENT6, 0x40);
                node.assert_output(first_hook(), &request, NdpAnswered, &out);
                request.headers.padding_len = 9;
                node.assert_output(first_hook(), &request, NdpAnswered, &out);
            }
        }
        // The advertisement goes to the MAC address in the option, not to the frame's source MAC
        // address.
        let mut request = valid_solicitation();
        request.options = source_mac_option(OTHER_MAC);
        let out = neighbour_advertisement(OTHER_MAC, CLIENT6, 0x40);
        node.assert_output(first_hook(), &request.to_packet(), NdpAnswered, &out);
        // A unicast solicitation need not have the option.
        (request.dst, request.dst_mac, request.options) = (VIP6, NODE_MAC, vec![]);
        let out = neighbour_advertisement(CLIENT_MAC, CLIENT6, 0x40);
        node.assert_output(first_hook(), &request.to_packet(), NdpAnswered, &out);
        assert_eq!(arp_ndp_counters(&node)[1], (20, 20));
    });
    case("NDP: a DAD probe for a claimed VIP gets an advertisement to all nodes").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        let mut probe = valid_solicitation();
        probe.src = "::";
        node.assert_ingress_unchanged("with a source MAC option", &probe.to_packet(), NotOurs);
        for options in [vec![14, 1, 1, 2, 3, 4, 5, 6], vec![]] {
            probe.options = options;
            let out = neighbour_advertisement([0x33, 0x33, 0, 0, 0, 1], "ff02::1", 0x20);
            node.assert_output(first_hook(), &probe.to_packet(), NdpAnswered, &out);
        }
        (probe.dst, probe.dst_mac) = (VIP6, NODE_MAC);
        node.assert_ingress_unchanged(
            "not to the solicited-node address",
            &probe.to_packet(),
            NotOurs,
        );
    });
    case("NDP: invalid solicitations and those for other IPs pass to the stack").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        type Mutation = fn(&mut NeighbourSolicitation);
        let cases: [(&str, Mutation); 21] = [
            ("hop limit below 255", |request| request.hop_limit = 254),
            ("another code", |request| request.code = 1),
            ("an advertisement", |request| request.icmp_type = 136),
            ("a router solicitation", |request| request.icmp_type = 133),
            ("no source MAC option", |request| request.options = vec![]),
            ("option length zero", |request| request.options[1] = 0),
            ("an option beyond the end", |request| request.options[1] = 2),
            ("another option type", |request| request.options[0] = 2),
            ("more options than the parser reads", |request| {
                request.options = source_mac_option(CLIENT_MAC).repeat(5);
            }),
            ("half an option", |request| {
                request.options.extend([14, 1, 0, 0]);
            }),
            ("broadcast source MAC", |request| {
                request.options = source_mac_option(BROADCAST_MAC);
            }),
            ("zero source MAC", |request| {
                request.options = source_mac_option([0; 6]);
            }),
            ("this interface's MAC as source", |request| {
                request.options = source_mac_option(NODE_MAC);
            }),
            ("from a multicast address", |request| {
                request.src = "ff02::1";
            }),
            ("from the VIP itself", |request| request.src = VIP6),
            ("for another address", |request| request.target = CLIENT6),
            ("to another solicited-node address", |request| {
                request.dst = "ff02::1:ff00:12";
                request.dst_mac[5] = 0x12;
            }),
            ("multicast target", |request| {
                request.target = SOLICITED_NODE_IP;
            }),
            ("for an IPv4 address", |request| {
                request.target = "::ffff:192.168.56.11";
                request.dst = "ff02::1:ffa8:380b";
                request.dst_mac = NODE_MAC;
            }),
            ("to another host's MAC", |request| {
                request.dst_mac = OTHER_MAC;
            }),
            ("to the broadcast MAC", |request| {
                request.dst_mac = BROADCAST_MAC;
            }),
        ];
        for (description, mutate) in cases {
            let mut request = valid_solicitation();
            mutate(&mut request);
            node.assert_ingress_unchanged(description, &request.to_packet(), NotOurs);
        }
        let valid = valid_solicitation().to_packet();
        let bytes = valid.to_bytes();
        for len in 14 + 40..bytes.len() {
            node.assert_ingress_unchanged("truncated", &bytes[..len].to_vec(), BadLength);
        }
        let mut wrong = bytes.clone();
        wrong[57] ^= 1;
        node.assert_ingress_unchanged("a wrong checksum", &wrong, NotOurs);
        let short = valid
            .clone()
            .with_payload(&ip_octets(parse_addr(VIP6).ip())[..8]);
        node.assert_ingress_unchanged("short", &short, NotOurs);
        node.assert_ingress_unchanged("tagged", &valid.clone().with_vlan_tags(&[10]), NotOurs);
        let mut extended = valid.clone();
        extended.headers.ipv6_extensions = vec![(60, 8)];
        node.assert_ingress_unchanged("with an extension header", &extended, NotOurs);
        let mut fragment = valid.clone();
        let (id, offset, more) = (9, 0, false);
        fragment.headers.fragment = Some(FragmentSpec {
            id,
            offset,
            more_fragments: more,
        });
        node.assert_ingress_unchanged("atomic fragment", &fragment, NotOurs);
        node.assert_unchanged(TcEgress, &valid, NotOurs);
        assert_eq!(arp_ndp_counters(&node)[1], (0, 0));
    });
    case("ARP and NDP go unanswered once the responder deadline has expired").register(|| {
        let (mut node, lease) = node_with_claimed_vips();
        let assert_unanswered = |node: &mut TestNode| {
            node.assert_unchanged(first_hook(), &arp_request().to_bytes(), ClaimExpired);
            node.assert_unchanged(
                first_hook(),
                &valid_solicitation().to_packet(),
                ClaimExpired,
            );
        };
        lease.expire_now();
        assert_unanswered(&mut node);
        assert_eq!(lease.remaining().unwrap(), Duration::ZERO);
        lease.renew(MINUTE).unwrap();
        assert!(lease.remaining().unwrap() > MINUTE / 2);
        let out = arp_reply(&arp_request(), NODE_MAC);
        node.assert_output(first_hook(), &arp_request().to_bytes(), ArpAnswered, &out);
        // A renewal replaces the deadline, even if the new one is earlier.
        lease.renew(Duration::from_millis(50)).unwrap();
        node.wait(Duration::from_millis(60));
        assert_unanswered(&mut node);
        assert_eq!(arp_ndp_counters(&node), [(3, 1), (2, 0)]);
    });
    case("an address that no other node can take is answered for after the deadline, until it is probed").register(|| {
        let (mut node, lease) = node_with_claimed_vips();
        let vips = claims_on_interfaces(&["uplink"]).into_keys().collect();
        node.datapath.set_sole_claims(&vips).unwrap();
        let arp_probe = ArpFrame {
            sender_ip: [0; 4],
            ..arp_request()
        };
        let dad = NeighbourSolicitation {
            src: "::",
            options: Vec::new(),
            ..valid_solicitation()
        };
        let requests = [arp_request().to_bytes(), valid_solicitation().to_packet().to_bytes()];
        // A renewal undoes the effect of the probes.
        for _ in 0..2 {
            node.wait(TICK);
            lease.renew(Duration::ZERO).unwrap();
            node.assert_output(first_hook(), &requests[0], ArpAnswered, &arp_reply(&arp_request(), NODE_MAC));
            node.assert_output(first_hook(), &requests[1], NdpAnswered, &neighbour_advertisement(CLIENT_MAC, CLIENT6, 0x40));
            for frame in [arp_probe.to_bytes(), dad.to_packet().to_bytes()].iter().chain(&requests) {
                node.assert_unchanged(first_hook(), frame, ClaimExpired);
            }
        }
        // The next agent inherits only the claims that the program has not given up.
        let mut node = node.restart_agent();
        assert!(node.datapath.services.sole_claims().is_empty());
        node.datapath.set_sole_claims(&vips).unwrap();
        let node = node.restart_agent();
        assert_eq!(*node.datapath.services.sole_claims(), vips);
        assert_eq!(node.datapath.services.arp_ndp_addresses(), claims_on_interfaces(&["uplink"]));
    });
    case("a VIP claim is per interface, survives a restart and ends on release").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        let frame = arp_request().to_bytes();
        let assert_answered = |node: &mut TestNode, name: &str| {
            node.ingress_ifindex = ifindex_of(name);
            let out = arp_reply(&arp_request(), find_device(name).mac);
            node.assert_output(first_hook(), &arp_request().to_bytes(), ArpAnswered, &out);
        };
        assert_answered(&mut node, "uplink");
        node.ingress_ifindex = ifindex_of("east");
        node.assert_ingress_unchanged("on an interface without the claim", &frame, NotIp);

        let mut node = node.restart_agent();
        assert_eq!(
            node.datapath.services.arp_ndp_addresses(),
            claims_on_interfaces(&["uplink"])
        );
        assert_answered(&mut node, "uplink");
        let both = claims_on_interfaces(&["uplink", "east"]);
        node.datapath.set_arp_ndp_addresses(&both).unwrap();
        assert_eq!(
            arp_ndp_counters(&node)[0],
            (2, 2),
            "a retained claim keeps its counters"
        );
        assert_answered(&mut node, "east");
        node.datapath
            .set_arp_ndp_addresses(&claims_on_interfaces(&["uplink"]))
            .unwrap();
        node.assert_ingress_unchanged("released on this interface", &frame, NotIp);
        node.ingress_ifindex = ifindex_of("uplink");
        node.datapath
            .set_arp_ndp_addresses(&InterfacesByVip::new())
            .unwrap();
        node.assert_ingress_unchanged("released", &frame, NotIp);
        node.assert_ingress_unchanged("released", &valid_solicitation().to_packet(), NotOurs);
        assert_eq!(
            node.datapath.services.arp_ndp_addresses(),
            InterfacesByVip::new()
        );
        assert!(
            node.datapath
                .services
                .arp_ndp_counters()
                .unwrap()
                .is_empty()
        );
    });
    case("ARP and NDP for a claim on an unattached interface pass to the stack").register(|| {
        let (mut node, _lease) = node_with_claimed_vips();
        node.datapath
            .set_arp_ndp_addresses(&claims_on_interfaces(&["side"]))
            .unwrap();
        node.ingress_ifindex = ifindex_of("side");
        node.assert_ingress_unchanged("ARP", &arp_request().to_bytes(), NotIp);
        node.assert_ingress_unchanged("NDP", &valid_solicitation().to_packet(), NotOurs);
    });
}
