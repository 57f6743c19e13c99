//! Generates the seed corpus in `fuzz/seeds`: well-formed inputs from which the fuzzer starts.
//!
//! The seed packets have no valid checksums. The `packet` target computes them if a flag in the
//! first input byte requests it.

use std::{fs, io, path::Path};

/// Flags for the first input byte: decrement the TTL, and fix the checksums before the run.
const DECREMENT_TTL_AND_FIX_CHECKSUMS: u8 = 3;
const TCP: u8 = 6;
const UDP: u8 = 17;
const SCTP: u8 = 132;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

fn main() -> io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    for (name, frame) in seed_frames() {
        write_seed(&root, "packet", name, &[input_header(), frame].concat())?;
    }
    for (name, line) in seed_control_messages() {
        write_seed(&root, "control", name, format!("{line}\n").as_bytes())?;
    }
    for (target, seeds) in [
        ("bgp", seed_bgp_streams()),
        ("bfd", seed_bfd_packets()),
        ("dhcp", seed_dhcp_replies()),
        ("gossip", seed_gossip_datagrams()),
        ("gossip", seed_replication_datagrams()),
        ("gossip", seed_member_states()),
    ] {
        for (name, bytes) in seeds {
            write_seed(&root, target, name, &bytes)?;
        }
    }
    Ok(())
}

fn write_seed(root: &Path, target: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
    let dir = root.join(target);
    fs::create_dir_all(&dir)?;
    fs::write(dir.join(name), bytes)
}

/// Returns the bytes that precede the frame in a `packet` input: the flags, and the addresses and
/// ports to rewrite to. For IPv4 the new source is 192.168.56.101 and the new destination
/// 10.244.1.2.
fn input_header() -> Vec<u8> {
    let mut header = vec![DECREMENT_TTL_AND_FIX_CHECKSUMS];
    header.extend([192, 168, 56, 101, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    header.extend([10, 244, 1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
    header.extend([0xee, 0x48, 0x0b, 0xb8]);
    header
}

fn seed_frames() -> Vec<(&'static str, Vec<u8>)> {
    let syn = tcp_segment(0x02, b"");
    let query = udp_datagram(1, b"query");
    let without_checksum = udp_datagram(0, b"odd");
    let padding: &[u8] = &[0; 8];
    let (quote4, quote6) = (ipv4_packet(UDP, &[], 0, &query), ipv6_packet(TCP, &syn));
    let hop_by_hop = [
        &[60, 0, 1, 4, 0, 0, 0, 0, TCP, 0, 1, 4, 0, 0, 0, 0],
        &syn[..],
    ]
    .concat();
    let first_fragment = [&[UDP, 0, 0, 1, 0, 0, 0, 7], &query[..]].concat();
    let later_fragment = [&[UDP, 0, 0, 8, 0, 0, 0, 7], padding].concat();
    let from_localhost = |dst: [u8; 4]| {
        let mut packet = ipv4_packet(UDP, &[], 0, &query);
        packet.splice(12..20, [[127, 0, 0, 1], dst].concat());
        ethernet_v4(packet)
    };
    vec![
        ("localhost-reply-v4", from_localhost([247, 78, 0, 4])),
        ("localhost-forged-v4", from_localhost([192, 168, 56, 11])),
        ("syn-v4", ethernet_v4(ipv4_packet(TCP, &[], 0x4000, &syn))),
        (
            "data-v4",
            ethernet_v4(ipv4_packet(TCP, &[], 0x4000, &tcp_segment(0x18, b"data"))),
        ),
        (
            "fin-v4",
            ethernet_v4(ipv4_packet(TCP, &[], 0, &tcp_segment(0x11, b""))),
        ),
        (
            "reset-v4",
            ethernet_v4(ipv4_packet(TCP, &[], 0, &tcp_segment(0x04, b""))),
        ),
        (
            "options-v4",
            ethernet_v4(ipv4_packet(TCP, &[1; 8], 0, &syn)),
        ),
        (
            "padded-v4",
            [&ethernet_v4(ipv4_packet(TCP, &[], 0, &syn)), padding].concat(),
        ),
        ("udp-v4", ethernet_v4(ipv4_packet(UDP, &[], 0, &query))),
        (
            "udp-unsummed-v4",
            ethernet_v4(ipv4_packet(UDP, &[], 0, &without_checksum)),
        ),
        (
            "sctp-v4",
            ethernet_v4(ipv4_packet(SCTP, &[], 0, &sctp_packet())),
        ),
        (
            "first-v4",
            ethernet_v4(ipv4_packet(UDP, &[], 0x2000, &query)),
        ),
        (
            "later-v4",
            ethernet_v4(ipv4_packet(UDP, &[], 0x0001, padding)),
        ),
        (
            "tagged-v4",
            ethernet_frame(&[0x81, 0, 0, 7, 8, 0], &ipv4_packet(TCP, &[], 0, &syn)),
        ),
        (
            "twice-tagged-v6",
            ethernet_frame(
                &[0x88, 0xa8, 0, 7, 0x81, 0, 0, 9, 0x86, 0xdd],
                &ipv6_packet(UDP, &query),
            ),
        ),
        (
            "ping-v4",
            ethernet_v4(ipv4_packet(ICMP, &[], 0, &icmp_message(8, 0, b"ping"))),
        ),
        (
            "too-big-v4",
            ethernet_v4(ipv4_packet(ICMP, &[], 0, &icmp_message(3, 4, &quote4))),
        ),
        (
            "expired-v4",
            ethernet_v4(ipv4_packet(
                ICMP,
                &[],
                0,
                &icmp_message(11, 0, &quote4[..28]),
            )),
        ),
        ("syn-v6", ethernet_v6(ipv6_packet(TCP, &syn))),
        ("udp-v6", ethernet_v6(ipv6_packet(UDP, &query))),
        ("extensions-v6", ethernet_v6(ipv6_packet(0, &hop_by_hop))),
        ("first-v6", ethernet_v6(ipv6_packet(44, &first_fragment))),
        ("later-v6", ethernet_v6(ipv6_packet(44, &later_fragment))),
        (
            "ping-v6",
            ethernet_v6(ipv6_packet(ICMPV6, &icmp_message(128, 0, b"ping"))),
        ),
        (
            "too-big-v6",
            ethernet_v6(ipv6_packet(ICMPV6, &icmp_message(2, 0, &quote6))),
        ),
        (
            "neighbour-v6",
            ethernet_v6(ipv6_packet(ICMPV6, &icmp_message(135, 0, &[0; 16]))),
        ),
        ("solicitation", ethernet_v6(neighbour_solicitation())),
        ("arp", ethernet_frame(&[8, 6], &[0; 28])),
        ("arp-request", ethernet_frame(&[8, 6], &arp_request())),
    ]
}

fn ethernet_v4(packet: Vec<u8>) -> Vec<u8> {
    ethernet_frame(&[0x08, 0x00], &packet)
}

fn ethernet_v6(packet: Vec<u8>) -> Vec<u8> {
    ethernet_frame(&[0x86, 0xdd], &packet)
}

/// Builds an Ethernet frame. `tags_and_ethertype` follows the two MAC addresses.
fn ethernet_frame(tags_and_ethertype: &[u8], packet: &[u8]) -> Vec<u8> {
    [
        &[2, 0, 0, 0, 0, 0x65, 2, 0, 0, 0, 0, 1],
        tags_and_ethertype,
        packet,
    ]
    .concat()
}

fn ipv4_packet(protocol: u8, options: &[u8], fragment: u16, payload: &[u8]) -> Vec<u8> {
    let header_words = 5 + options.len() as u8 / 4;
    let [high, low] = ((usize::from(header_words) * 4 + payload.len()) as u16).to_be_bytes();
    let [fragment_high, fragment_low] = fragment.to_be_bytes();
    let mut packet = vec![
        0x40 | header_words,
        0,
        high,
        low,
        0,
        1,
        fragment_high,
        fragment_low,
        64,
        protocol,
        0,
        0,
    ];
    packet.extend([192, 168, 56, 1, 192, 168, 56, 11]);
    packet.extend(options);
    packet.extend(payload);
    packet
}

fn ipv6_packet(next_header: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (payload.len() as u16).to_be_bytes();
    let mut packet = vec![0x60, 0, 0, 0, high, low, next_header, 64];
    packet.extend([0xfd, 0, 0, 0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    packet.extend([0xfd, 0, 0, 0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11]);
    packet.extend(payload);
    packet
}

fn tcp_segment(flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut segment = vec![0x9c, 0x40, 0, 80, 1, 2, 3, 4, 10, 11, 12, 13];
    segment.extend([0x50, flags, 0xfa, 0xf0, 0, 0, 0, 0]);
    segment.extend(payload);
    segment
}

/// Builds a UDP datagram. A `checksum` of 0 means that the datagram has no checksum.
fn udp_datagram(checksum: u8, payload: &[u8]) -> Vec<u8> {
    let mut datagram = vec![0x9c, 0x40, 0, 53, 0, 8 + payload.len() as u8, 0, checksum];
    datagram.extend(payload);
    datagram
}

fn sctp_packet() -> Vec<u8> {
    vec![
        0x9c, 0x40, 0x0b, 0x59, 0, 0, 0, 1, 0xde, 0xad, 0xbe, 0xef, 1, 0, 0, 4,
    ]
}

/// Builds a neighbour solicitation with a source link-layer address option. The fuzz target fills
/// in the checksum.
fn neighbour_solicitation() -> Vec<u8> {
    let vip = [0xfd, 0, 0, 0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11];
    let source_mac_option = [1, 1, 2, 0, 0, 0, 0, 1];
    let message = [&[135, 0, 0, 0, 0, 0, 0, 0], &vip[..], &source_mac_option].concat();
    let mut packet = ipv6_packet(ICMPV6, &message);
    packet[7] = 255;
    packet
}

fn arp_request() -> Vec<u8> {
    let mut request = vec![0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 192, 168, 56, 1];
    request.extend([0, 0, 0, 0, 0, 0, 192, 168, 56, 11]);
    request
}

fn icmp_message(icmp_type: u8, code: u8, body: &[u8]) -> Vec<u8> {
    [&[icmp_type, code, 0, 0, 0, 1, 0, 1], body].concat()
}

fn seed_bgp_streams() -> Vec<(&'static str, Vec<u8>)> {
    let message =
        |kind: u8, body: &[u8]| [&[0xff; 16], &[0, 19 + body.len() as u8, kind][..], body].concat();
    let open =
        |parameters: &[u8]| message(1, &[&[4, 0xfc, 1, 0, 90, 10, 0, 0, 1], parameters].concat());
    // IPv4 unicast, SR policy, a 4-octet AS number and extended next hops.
    let capabilities = [
        1, 4, 0, 1, 0, 1, 1, 4, 0, 1, 0, 73, 65, 4, 0, 0, 0xfc, 1, 5, 6, 0, 1, 0, 1, 0, 2,
    ];
    let update = message(2, &[0, 2, 8, 10, 0, 4, 0x40, 1, 1, 0, 8, 11]);
    vec![
        ("open", open(&[&[28, 2, 26], &capabilities[..]].concat())),
        (
            "open-extended",
            open(&[&[255, 255, 0, 29, 2, 0, 26], &capabilities[..]].concat()),
        ),
        ("session", [open(&[0]), message(4, &[]), update].concat()),
        ("refresh", message(5, &[0, 2, 0, 1])),
        ("shutdown", message(3, b"\x06\x02\x0bmaintenance")),
    ]
}

fn seed_bfd_packets() -> Vec<(&'static str, Vec<u8>)> {
    let packet = |flags: u8, your_discriminator: u8, trailer: &[u8]| {
        let length = 24 + trailer.len() as u8;
        let header = [
            0x20,
            flags,
            3,
            length,
            0,
            0,
            0,
            1,
            0,
            0,
            0,
            your_discriminator,
        ];
        [&header, &[0, 4, 0x93, 0xe0].repeat(3)[..], trailer].concat()
    };
    vec![
        ("down", packet(0x40, 0, &[])),
        ("init-padded", packet(0x80, 2, &[0; 8])),
        ("up-poll", packet(0xe0, 2, &[])),
        ("up-demand", packet(0xca, 2, &[])),
        ("password", packet(0xc4, 2, b"\x01\x08\x01ferry")),
    ]
}

fn seed_dhcp_replies() -> Vec<(&'static str, Vec<u8>)> {
    let reply = |options: &[u8], file: &[u8]| {
        let mut bytes = vec![
            2, 1, 6, 0, 0, 0, 0, 7, 0, 0, 0x80, 0, 0, 0, 0, 0, 10, 0, 0, 50,
        ];
        bytes.resize(108, 0);
        bytes.extend(file);
        bytes.resize(236, 0);
        [
            &bytes[..],
            &[99, 130, 83, 99, 54, 4, 10, 0, 0, 1],
            options,
            &[255],
        ]
        .concat()
    };
    let ack = [
        53, 1, 5, 51, 4, 0, 0, 14, 16, 58, 4, 0, 0, 7, 8, 59, 4, 0, 0, 12, 78,
    ];
    vec![
        ("offer", reply(&[53, 1, 2, 51, 4, 0, 0, 14, 16], &[])),
        ("ack", reply(&ack, &[])),
        ("nak", reply(b"\x35\x01\x06\x38\x0flease not found", &[])),
        (
            "overload",
            reply(&[53, 1, 5, 52, 1, 1, 51, 2, 0, 0], &[51, 2, 14, 16, 255]),
        ),
    ]
}

/// Returns datagrams of the gossip port, without their HMAC tags.
fn seed_gossip_datagrams() -> Vec<(&'static str, Vec<u8>)> {
    let address: &[u8] = &[4, 192, 0, 2, 1, 0x0b, 0x1f];
    let address_v6 = [&[6, 0xfd][..], &[0; 14], &[1, 0x0b, 0x1f]].concat();
    let number = |value: u64| value.to_le_bytes().to_vec();
    let string = |text: &str| [&[text.len() as u8, 0], text.as_bytes()].concat();
    let add_trailer = |kind: u8, body: &[u8]| {
        [
            body,
            &[kind],
            address,
            &number(7),
            &number(9),
            b"\x18nru\x02",
        ]
        .concat()
    };
    let chitchat = |kind: u8, body: &[u8]| [&[0x53, 0xb0, 0, kind], body].concat();
    // A zstd frame with one raw block.
    let zstd_frame = |plain: &[u8]| {
        let block_header = ((plain.len() as u32) << 3 | 1).to_le_bytes();
        [
            &[0x28, 0xb5, 0x2f, 0xfd, 0x20, plain.len() as u8],
            &block_header[..3],
            plain,
        ]
        .concat()
    };
    let member = [string("nuc01"), number(1), address.to_vec()].concat();
    let digest = [vec![1, 0], member.clone(), number(5), number(0), number(1)].concat();
    let member_header = [vec![0], member, number(0), number(0)].concat();
    let key_value = [vec![1], string("ready"), string(""), number(1), vec![0]].concat();
    let operations = [member_header, key_value].concat();
    let delta =
        |block_type: u8, block: &[u8]| [&[block_type, block.len() as u8, 0], block, &[0]].concat();
    let syn = chitchat(0, &[digest.clone(), string("naru")].concat());
    let syn_ack = chitchat(1, &[digest, delta(2, &operations)].concat());
    let ack = chitchat(2, &delta(1, &zstd_frame(&operations)));
    let responder = [number(5), number(6)].concat();
    vec![
        ("syn", add_trailer(0, &syn)),
        ("syn-compressed", add_trailer(1, &zstd_frame(&syn))),
        ("syn-ack", add_trailer(0, &syn_ack)),
        ("ack-compressed-delta", add_trailer(0, &ack)),
        ("challenge", add_trailer(2, &[])),
        ("ping", add_trailer(3, &[])),
        ("ping-ack", add_trailer(4, &[&responder, address].concat())),
        ("ping-request", add_trailer(5, &address_v6)),
        (
            "relayed-ack",
            add_trailer(6, &[&responder, address].concat()),
        ),
        ("suspect", add_trailer(7, address)),
        ("group-full", add_trailer(8, &[])),
        ("payload", add_trailer(9, &[1; 13])),
    ]
}

fn seed_replication_datagrams() -> Vec<(&'static str, Vec<u8>)> {
    let ipv4: &[u8] = &[4, 192, 168, 56, 11];
    let ipv6: &[u8] = &[&[16, 0xfd][..], &[0; 14], &[11]].concat();
    let datagram = |kind: u8, body: &[&[u8]]| {
        [
            vec![kind, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2],
            body.concat(),
        ]
        .concat()
    };
    let flow = |kind: u8, address: &[u8], route: &[u8]| {
        let endpoints = [address, &[0, 80]].concat().repeat(3);
        [
            &[0, 0, 0, kind, kind],
            &endpoints[..],
            &[TCP, 3, 0, 0, 0, 7],
            route,
        ]
        .concat()
    };
    let endpoints = [ipv4, &[0, 80]].concat().repeat(2);
    let affinity = [&[0, 0, 0, 5, 5], ipv4, &endpoints, &[UDP, 0, 0, 42, 48]].concat();
    let removal = [0, 0, 0, 6, 0];
    vec![
        (
            "replicas-v4",
            datagram(
                1,
                &[&flow(1, ipv4, &[]), &flow(3, ipv4, &[0xee, 0x48]), &removal],
            ),
        ),
        (
            "replicas-v6",
            datagram(1, &[&flow(2, ipv6, ipv6), &flow(4, ipv6, &[])]),
        ),
        ("replicas-affinity", datagram(1, &[&affinity])),
        ("replicas-ack", datagram(2, &[&[3; 8]])),
    ]
}

/// Returns the states of members, with a gossip key and its value on each line.
fn seed_member_states() -> Vec<(&'static str, Vec<u8>)> {
    let state = |lines: &[&str]| format!("ready\n{}\n", lines.join("\n")).into_bytes();
    let host = [
        "pings",
        "feature/gue",
        "mac/02:00:00:00:00:01",
        "address/192.0.2.1",
        "subnets",
        "subnet/eth0/192.0.2.0/24",
        r#"prefixes/eth0 ["2001:db8::"]"#,
    ];
    let election = [
        "leaving",
        "held",
        "claim/192.0.2.10",
        "withheld/fd00::11",
        "doubted/192.0.2.12",
        "selftest/192.0.2.12 passed",
        "station/192.0.2.15 02:00:00:00:00:02",
    ];
    let addresses = [
        r#"lease/lan/web {"generation":3,"since":9,"grant":{"address":"192.0.2.20","renewal":30,"seconds":60,"server":"192.0.2.254"}}"#,
        r#"allocation/default/web {"generation":1,"stamp":2,"addresses":["192.0.2.10"],"pool":"lan","released":false}"#,
        r#"unwanted/default/db {"generation":1,"stamp":3,"addresses":[],"pool":"lan","released":true}"#,
    ];
    vec![
        ("state-host", state(&host)),
        ("state-election", state(&election)),
        ("state-addresses", state(&addresses)),
    ]
}

/// Returns named requests and replies in the JSON line format of the control socket.
fn seed_control_messages() -> Vec<(&'static str, &'static str)> {
    vec![
        ("status", r#""status""#),
        ("services", r#""services""#),
        ("backends", r#""backends""#),
        ("flows", r#"{"flows":100}"#),
        (
            "explain",
            r#"{"explain":{"client":"192.168.56.1:40000","frontend":"[fd00::b]:80","protocol":"tcp","interface":"eth0"}}"#,
        ),
        (
            "drain",
            r#"{"drain":{"backend":"10.0.0.11:8080","undo":false}}"#,
        ),
        ("failed", r#"{"failed":"no such backend"}"#),
        (
            "drained",
            r#"{"drained":{"target":"10.0.0.11","undone":true,"backends":["10.0.0.11:80"],"without":["default/web:http"]}}"#,
        ),
        (
            "flow-list",
            r#"{"flows":{"flows":[{"protocol":"udp","client":"192.168.56.1:4000","frontend":"192.168.56.11:53","backend":"10.0.0.1:53","snat":null,"state":"replied","idle":3}],"more":false}}"#,
        ),
        (
            "service-list",
            r#"{"services":[{"name":"default/web:http","frontends":["192.168.56.11:80"],"node_port":30080,"algorithm":"maglev","slots":1021,"backends":1,"external_policy":"Cluster","internal_policy":"Cluster","session_affinity":600,"health_check":null,"source_ranges":["10.0.0.0/8"],"packets_in":1,"bytes_in":2,"packets_out":3,"bytes_out":4,"flows":5}]}"#,
        ),
    ]
}
