//! Tests the fast path of existing NAT flows: a client's packet needs only its `FLOWS` entry, and a
//! backend's reply only its `REPLIES` entry.

use std::{mem::offset_of, net::IpAddr};

use aya::maps::Array;
use lb_common::{FlowTuples, config::DEFAULT_SNAT_PORTS, flow};
use lb_model::Snat;

use crate::prelude::*;

/// Size of a `FLOW_TUPLES` entry in 64-bit words. The entry holds the client's original tuple and
/// the translated tuple.
const TUPLES_WORDS: usize = size_of::<FlowTuples>() / 8;
const ORIGINAL_TUPLE_WORD: usize = offset_of!(FlowTuples, original) / 8;
const TRANSLATED_TUPLE_WORD: usize = offset_of!(FlowTuples, translated) / 8;

/// Sends a segment from client `n` to the NAT backend. Returns the SNAT source that the backend
/// sees.
#[track_caller]
fn send_client_segment(node: &mut TestNode, n: u16, flags: u8) -> String {
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(n, flags), REMOTE)
}

/// Sends the backend's segment to the SNAT address `source`, and asserts that it reaches client
/// `n`.
#[track_caller]
fn send_backend_segment(node: &mut TestNode, source: &str, n: u16, flags: u8) {
    node.assert_nat_reply(tcp(REMOTE, source, flags), WEB_VIP, &V4.client_addr(n));
}

/// Establishes a NAT connection for client `n`, with an ACK in each direction. Returns the SNAT
/// source that the backend sees.
#[track_caller]
pub(crate) fn establish_nat_flow(node: &mut TestNode, n: u16) -> String {
    let source = send_client_segment(node, n, SYN);
    send_backend_segment(node, &source, n, SYN | ACK);
    assert_eq!(send_client_segment(node, n, ACK), source);
    send_backend_segment(node, &source, n, ACK);
    source
}

/// Applies `change` to every non-zero value of the array map `map`.
fn edit_nonzero_values<const WORDS: usize>(
    node: &TestNode,
    map: &str,
    change: impl Fn(&mut [u64; WORDS]),
) {
    let mut table: Array<_, [u64; WORDS]> = node.datapath.open_map(map);
    for index in 0..table.len() {
        let mut entry = table.get(&index, 0).unwrap();
        if entry.iter().any(|&word| word != 0) {
            change(&mut entry);
            table.set(index, &entry, 0).unwrap();
        }
    }
}

/// Returns two SNAT addresses that hash to the same index of the SNAT address cache. Addresses of
/// one subnet rarely do.
fn colliding_snat_addresses() -> [IpAddr; 2] {
    let first = IpAddr::from([192, 168, 56, 50]);
    let cache_index = |ip: IpAddr| flow::snat_addr_cache_index(&ip.into());
    let mut candidates = (1..=250).map(|last_octet| IpAddr::from([192, 168, 57, last_octet]));
    let second = candidates.find(|&candidate| cache_index(candidate) == cache_index(first));
    [
        first,
        second.expect("250 addresses cover most of the 255 cache indices"),
    ]
}

pub(crate) fn register_tests() {
    case("NAT: a client with the lowest source port gets its reply").register(|| {
        let (mut node, client) = (V4.round_robin_node(&[REMOTE]), "192.168.56.1:1");
        let source = node.assert_nat_forward(first_hook(), &tcp(client, WEB_VIP, SYN), REMOTE);
        let reply = node.send_unchecked(&tcp(REMOTE, &source, SYN | ACK));
        assert_eq!(src_and_dst(&reply), (WEB_VIP.to_owned(), client.to_owned()));
    });
    case("NAT fast path: packets are forwarded without reading the flow tuples map").register(
        || {
            let mut node = V4.round_robin_node(&[REMOTE]);
            let source = establish_nat_flow(&mut node, 0);
            let toggle_corruption = |node: &TestNode, word: usize| {
                edit_nonzero_values::<TUPLES_WORDS>(node, "ENDS", |tuples| tuples[word] ^= 1 << 40);
            };
            // Send without a dry run, because its slow path would read the corrupted tuple.
            toggle_corruption(&node, TRANSLATED_TUPLE_WORD);
            let out = node.send_unchecked(&V4.tcp_to_vip(0, ACK));
            assert_eq!(src_and_dst(&out), (source.clone(), REMOTE.to_owned()));
            // Undo the corruption.
            toggle_corruption(&node, TRANSLATED_TUPLE_WORD);
            toggle_corruption(&node, ORIGINAL_TUPLE_WORD);
            send_backend_segment(&mut node, &source, 0, ACK);
        },
    );
    case("NAT fast path: a reply refreshes its flow only once per refresh interval").register(
        || {
            let mut node = V4.round_robin_node(&[REMOTE]);
            let source = establish_nat_flow(&mut node, 0);
            let expires = |node: &TestNode| {
                let records = node.datapath.open_flow_tables();
                records.iter().next().expect("a flow").flow.expires_at_tick
            };
            let initial_expiry = expires(&node);
            node.wait(TICK * 64);
            for _ in 0..2 {
                send_backend_segment(&mut node, &source, 0, ACK);
                assert_eq!(
                    expires(&node),
                    initial_expiry,
                    "the flow entry must not be refreshed yet"
                );
            }
            node.wait(TICK);
            send_backend_segment(&mut node, &source, 0, ACK);
            assert_eq!(expires(&node), initial_expiry + 65);
        },
    );
    case("a half-open flow expires after one minute").register(|| {
        for (idle_ticks, verdict) in [(55, ForwardLocal), (62, RefusedReset)] {
            let mut node = V4.round_robin_node(&[POD]);
            node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
            node.wait(TICK * idle_ticks);
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(0, ACK), verdict);
        }
    });
    case("NAT fast path: SNAT addresses that collide in the cache keep separate flows").register(
        || {
            let snat_sources = colliding_snat_addresses()
                .map(|addr| Snat::on_host_address(addr, DEFAULT_SNAT_PORTS));
            let services = [rr_service(&[WEB_VIP], &[REMOTE])];
            let mut node = TestNode::with_snat(&services, snat_sources[0].clone());
            let first = establish_nat_flow(&mut node, 0);
            node.set_snat_source(snat_sources[1].clone());
            node.set_services(&services);
            let second = establish_nat_flow(&mut node, 1);
            assert_eq!(
                [&first, &second].map(|source| parse_addr(source).ip()),
                colliding_snat_addresses()
            );
            for _ in 0..2 {
                assert_eq!(send_client_segment(&mut node, 0, ACK), first);
                assert_eq!(send_client_segment(&mut node, 1, ACK), second);
            }
            send_backend_segment(&mut node, &second, 1, ACK);
        },
    );
    case("NAT: a retransmitted or forged SYN-ACK does not break a flow's replies").register(|| {
        let mut node = V4.round_robin_node(&[REMOTE]);
        let source = establish_nat_flow(&mut node, 0);
        // A backend retransmits its SYN-ACK if it missed the ACK. Even after a FIN, a SYN-ACK to
        // the SNAT port can only belong to this flow.
        send_client_segment(&mut node, 0, FIN | ACK);
        for flags in [SYN | ACK, ACK, FIN | ACK, SYN | ACK, ACK] {
            send_backend_segment(&mut node, &source, 0, flags);
        }
    });
}
