//! The node's address is shared with the stack: its own sockets, masquerading and kube-proxy.

use std::collections::BTreeSet;

use lb_common::Family;
use lb_model::{NodePort, Service, Snat};

use crate::prelude::*;

/// Returns this node's address with a port.
fn own(side: &Side, port: u16) -> String {
    format!("{}:{port}", side.own)
}

/// Gives a service the node port 30080.
fn on_node_port(service: Service, left_to_kube_proxy: bool) -> Service {
    let node_port = NodePort {
        port: 30_080,
        protocol: service.protocol().unwrap(),
        families: [Family::V4, Family::V6].into(),
        left_to_kube_proxy,
    };
    Service {
        node_port: Some(node_port),
        ..service
    }
}

/// Checks that an inbound packet reaches the stack unchanged.
#[track_caller]
fn assert_passes(world: &mut World, packet: &Packet, verdict: Verdict) {
    world.untouched(Xdp, packet, verdict);
    world.untouched(TcIngress, packet, verdict);
}

/// Sends a packet of the stack that must get another source port. Returns its source on the wire.
#[track_caller]
fn send_translated(world: &mut World, packet: &Packet) -> String {
    let sent = world.send(TcEgress, packet, NotOurs);
    let (source, _) = endpoints(&sent);
    assert_ne!(source, endpoints(&packet.bytes()).0);
    assert_eq!(sent, packet.clone().from(&source).bytes());
    source
}

pub(crate) fn cases() {
    case("replies to the stack's connection from a node port's number go to the stack").holds(
        || {
            for side in SIDES {
                let services = side.services(&side.pods[..1]);
                let mut world = World::new(&services.map(|service| on_node_port(service, false)));
                let (port, server) = (&own(&side, 30_080), &side.client(0));
                world.untouched(TcEgress, &tcp(port, server, SYN), NotOurs);
                world.untouched(TcEgress, &udp(port, server, b"query"), NotOurs);
                for flags in [SYN | ACK, ACK, FIN | ACK] {
                    assert_passes(&mut world, &tcp(server, port, flags), NotOurs);
                }
                assert_passes(&mut world, &udp(server, port, b"answer"), NotOurs);
                let sent = tcp(port, server, ACK).payload(&[7; 60]);
                let error = icmp_error(server, port, IcmpError::TooBig(1280), &sent.quote());
                assert_passes(&mut world, &error, NotOurs);
                // Other clients, and a new connection on the same tuple, are Naru's.
                world.delivers(&udp(&side.client(1), port, b"query"), side.pods[0]);
                world.delivers(&tcp(server, port, SYN), side.pods[0]);
                world.delivers(&tcp(server, port, ACK), side.pods[0]);
            }
        },
    );
    case("a nat flow does not take a port that the stack uses towards its backend").holds(|| {
        let source = Snat::shared([192, 168, 56, 101].into(), 61_001..=61_002);
        let mut world = World::with_snat(&[service(&[WEB], &[REMOTE])], source);
        let (taken, free) = (&own(&V4, 61_001), &own(&V4, 61_002));
        world.untouched(TcEgress, &tcp(taken, REMOTE, SYN), NotOurs);
        assert_passes(&mut world, &tcp(REMOTE, taken, SYN | ACK), NotOurs);
        world.untouched(TcEgress, &tcp(taken, REMOTE, ACK), NotOurs);
        assert_eq!(&crate::nat_fast_path::connect(&mut world, 0), free);
        world.untouched(Xdp, &V4.segment(1, SYN), PortsExhausted);
        world.untouched(TcEgress, &tcp(taken, REMOTE, FIN | ACK), NotOurs);
        assert_passes(&mut world, &tcp(REMOTE, taken, FIN | ACK), NotOurs);
        assert_eq!(&crate::nat_fast_path::connect(&mut world, 1), taken);
    });
    case("the stack's connection on the tuple of a nat flow gets another port").holds(|| {
        for side in SIDES {
            let (remote, client) = (side.remote, &side.client(0));
            let mut world = side.world(&[remote]);
            for first in [side.segment(0, SYN), udp(client, side.vip, b"query")] {
                let is_tcp = first.bytes() == side.segment(0, SYN).bytes();
                let packet = |from: &str, to: &str| match is_tcp {
                    true => tcp(from, to, ACK).payload(&[7; 60]),
                    false => udp(from, to, &[7; 60]),
                };
                let shared = &world.goes_by_nat(Xdp, &first, remote);
                let wire = &send_translated(&mut world, &first.from(shared).to(remote));
                world.sweep();
                let request = packet(shared, remote);
                assert_eq!(&send_translated(&mut world, &request), wire);
                assert_eq!(
                    &send_translated(&mut world, &request.clone().extended()),
                    wire
                );
                let (reply, restored) = (packet(remote, wire), packet(remote, shared));
                world.untouched(Xdp, &reply, NotOurs);
                world.expect(TcIngress, &reply, NotOurs, &restored);
                world.answers(restored.clone(), side.vip, client);

                // Path MTU discovery works in both directions.
                let too_big = |from, to, about: &Packet| {
                    icmp_error(from, to, IcmpError::TooBig(1280), &about.quote())
                };
                let inbound = too_big(remote, wire, &packet(wire, remote));
                world.untouched(Xdp, &inbound, NotOurs);
                world.expect(
                    TcIngress,
                    &inbound,
                    NotOurs,
                    &too_big(remote, wire, &request),
                );
                let outbound = too_big(wire, remote, &restored);
                world.expect(TcEgress, &outbound, NotOurs, &too_big(wire, remote, &reply));
            }
        }
    });
    case("an unknown connection to a node port is left to conntrack, one to a VIP is reset").holds(
        || {
            let mut world = World::new(&[on_node_port(service(&[WEB], &[POD]), false)]);
            assert_passes(&mut world, &tcp(CLIENT, &own(&V4, 30_080), ACK), HostPort);
            world.send(Xdp, &tcp(CLIENT, WEB, ACK), RefusedReset);
        },
    );
    case("a node port that goes back to kube-proxy keeps its flows and takes no new ones").holds(
        || {
            for side in SIDES {
                let services = |left| {
                    let by_turns = side.services(&[side.remote]);
                    by_turns.map(|service| on_node_port(service, left))
                };
                let (port, old, new) = (&own(&side, 30_080), &side.client(0), &side.client(1));
                let mut world = World::new(&services(true));
                assert_passes(&mut world, &tcp(old, port, SYN), NotOurs);
                world.change(&services(false));
                let source = world.goes_by_nat(Xdp, &tcp(old, port, SYN), side.remote);
                let udp_source = world.goes_by_nat(Xdp, &udp(old, port, b"query"), side.remote);
                world.change(&services(true));
                let mut world = world.reopen();
                world.change(&services(true));
                world.answers(tcp(side.remote, &source, SYN | ACK), port, old);
                assert_eq!(
                    world.goes_by_nat(Xdp, &tcp(old, port, ACK), side.remote),
                    source
                );
                let again = world.goes_by_nat(Xdp, &udp(old, port, b"query"), side.remote);
                assert_eq!(again, udp_source);
                assert_passes(&mut world, &udp(new, port, b"query"), HostPort);
                assert_passes(&mut world, &tcp(new, port, SYN), HostPort);
                world.untouched(TcEgress, &tcp(port, new, SYN | ACK), NotOurs);
                assert_passes(&mut world, &tcp(new, port, ACK), NotOurs);
            }
        },
    );
    case("the node port of a dsr service uses nat, and its VIP does not").holds(|| {
        for side in SIDES {
            let backends = &[side.remote];
            let [hashed] = side.maglev(backends);
            for service in [dsr(service(&[side.vip], backends)), hashed] {
                let mut world = World::new(&[on_node_port(service, false)]).settled();
                let (port, client) = (&own(&side, 30_080), &side.client(0));
                let (source, to) = world.forwarded(&tcp(client, port, SYN), ForwardNat);
                assert!(
                    source.starts_with(side.own) && to == backends[0],
                    "{source} {to}"
                );
                world.answers(tcp(&to, &source, SYN | ACK), port, client);
                let later = world.forwarded(&tcp(client, port, ACK), ForwardNat);
                assert_eq!(later, (source, to));
                world.send(Xdp, &side.segment(0, SYN), ForwardDsr);
            }
        }
    });
    case("nat: TCP ports are reused oldest first").holds(|| {
        let source = Snat::shared([192, 168, 56, 101].into(), 61_001..=61_100);
        let mut world = World::with_snat(&[service(&[WEB], &[REMOTE])], source);
        let mut open_and_close = |n| {
            let source = crate::nat_fast_path::connect(&mut world, n);
            world.answers(tcp(REMOTE, &source, FIN | ACK), WEB, &V4.client(n));
            world.goes_by_nat(Xdp, &V4.segment(n, FIN | ACK), REMOTE);
            source
        };
        let sources: Vec<_> = (0..200).map(&mut open_and_close).collect();
        assert_eq!(sources[..100].iter().collect::<BTreeSet<_>>().len(), 100);
        assert_eq!(sources[..100], sources[100..]);
    });
}
