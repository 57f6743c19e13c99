//! Packets that are rewritten and go on: towards a backend, and back to the client.

use crate::{
    common::node::{find, neighbour_mac},
    prelude::*,
};

pub(crate) fn cases() {
    case("to a pod here and back one address changes, by XDP as by TC").holds(|| {
        for (side, hook) in SIDES
            .iter()
            .flat_map(|side| [(side, Xdp), (side, TcIngress)])
        {
            let (vip, pod, client) = (side.vip, side.pods[0], &side.client(0)[..]);
            let mut world = side.world(&[pod]);
            for request in [
                tcp(client, vip, SYN),
                tcp(client, vip, ACK).payload(b"GET /").tagged(&[10]),
                tcp(client, vip, ACK).tagged(&[10, 20]),
                tcp(client, vip, ACK | PSH)
                    .payload(b"GET / HTTP/1.1")
                    .extended(),
                udp(client, vip, b"query"),
                udp(client, vip, b"even").extended(),
            ] {
                world.expect(hook, &request, ForwardLocal, &request.clone().to(pod));
            }
            for reply in [
                tcp(pod, client, SYN | ACK),
                tcp(pod, client, ACK).payload(b"200 OK"),
                tcp(pod, client, ACK).tagged(&[10, 20]),
                udp(pod, client, b"answer"),
            ] {
                world.restores(&reply.link(NODE_MAC, CLIENT_MAC), vip);
            }
        }
    });
    case("UDP without a checksum stays without, and one of 0 is sent as 0xffff").holds(|| {
        let mut world = V4.world(&[POD]);
        let without = udp(CLIENT, WEB, b"query").without_checksum();
        for hook in [Xdp, TcIngress] {
            world.expect(hook, &without, ForwardLocal, &without.clone().to(POD));
        }
        // The sum of all the rest as payload makes the whole of it 0.
        let rest = &udp(CLIENT, POD, &[0, 0]).bytes()[40..42];
        let query = udp(CLIENT, WEB, rest);
        assert_eq!(query.clone().to(POD).bytes()[40..42], [0xff, 0xff]);
        world.delivers(&query, POD);
    });
    case("IP options stay where they are").holds(|| {
        let mut world = V4.world(&[POD]);
        for words in [1, 5, 10] {
            // No-operation options (RFC 791).
            world.delivers(&V4.segment(0, SYN).options(&vec![1; words * 4]), POD);
        }
    });
    case("nat: both ends rewritten, TTL down, out by the way it came, and back").holds(|| {
        for side in SIDES {
            let (vip, remote, client) = (side.vip, side.remote, &side.client(0)[..]);
            let mut world = side.world(&[remote]);
            for (request, next, reply) in [
                (
                    tcp(client, vip, SYN),
                    tcp(client, vip, ACK).payload(b"GET /"),
                    tcp(remote, client, SYN | ACK),
                ),
                (
                    udp(client, vip, b"query"),
                    udp(client, vip, b"another"),
                    udp(remote, client, b"answer"),
                ),
            ] {
                let source = world.goes_by_nat(Xdp, &request, remote);
                let (own, port) = source.rsplit_once(':').unwrap();
                assert_eq!(own, side.own);
                assert!((1_024..=65_535).contains(&port.parse().unwrap()), "{port}");
                let again = world.goes_by_nat(Xdp, &next, remote);
                assert_eq!(again, source, "a flow keeps its port");
                world.answers(reply.to(&source), vip, client);
                let stranger = tcp(&remote.replace(":3000", ":3001"), &source, ACK);
                world.untouched(Xdp, &stranger, NotOurs);
            }
        }
    });
    case("nat: TC sends where XDP cannot (VLAN, new neighbour, no native XDP)").holds(|| {
        for (backend, tags) in [
            (REMOTE, &[10][..]),
            ("192.168.56.103:3000", &[]),
            ("10.6.0.9:80", &[]),
        ] {
            let mut world = V4.world(&[backend]);
            let packet = V4.segment(0, SYN).tagged(tags);
            world.untouched(Xdp, &packet, LeftToTc);
            world.goes_by_nat(TcIngress, &packet, backend);
            assert_eq!(world.recorded().0, 1, "both hooks saw one flow");
        }
    });
    case("nat to a backend behind another interface with native XDP is redirected").holds(|| {
        let (backend, east) = ("10.7.0.9:80", find("east"));
        let packet = V4.segment(0, SYN);
        let out = V4
            .world(&[backend])
            .send_as(Xdp, &packet, ForwardNat, Act::SentOn);
        let (source, _) = endpoints(&out);
        assert!(source.starts_with("10.7.0.1:"), "the egress's own address");
        let expected = packet.from(&source).to(backend).ttl(63);
        let expected = expected.link(east.mac, neighbour_mac(east, 9));
        assert_eq!(out, expected.bytes());
    });
    case("at an interface that Naru is not attached to nothing is ours").holds(|| {
        let mut world = V4.world(&[REMOTE]);
        world.ingress = interface("pods");
        world.untouched(Xdp, &tcp("10.244.1.9:5000", WEB, SYN), OtherHost);
    });
    case("what a pod sends of its own accord is not touched").holds(|| {
        let mut world = World::new(&[service(&[WEB], &[POD])]);
        world.delivers(&tcp(CLIENT, WEB, SYN), POD);
        for packet in [
            tcp(POD, "192.168.56.1:40001", SYN | ACK),
            tcp("10.244.1.2:3001", CLIENT, ACK),
            tcp("10.244.1.3:3000", CLIENT, ACK),
            udp(POD, CLIENT, b"another protocol"),
        ] {
            world.untouched(TcEgress, &packet, NotOurs);
        }
    });
    case("SCTP: addresses change, ports and checksum stay").holds(|| {
        for side in SIDES {
            let (vip, pod, client) = (side.sctp, side.pods[0], &side.client(0)[..]);
            let mut world = World::new(&[service(&[&format!("{vip}/sctp")], &[pod])]);
            world.delivers(&sctp(client, vip, b"chunk"), pod);
            world.restores(&sctp(pod, client, b"chunk"), vip);
        }
        let vip = V4.sctp;
        let mut world = World::new(&[service(&[&format!("{vip}/sctp")], &[REMOTE])]);
        let packet = sctp(CLIENT, vip, b"chunk");
        let out = packet.clone().from("192.168.56.101:40000").to(REMOTE);
        world.expect(Xdp, &packet, ForwardNat, &out.sent_on(REMOTE_MAC));
        // Another client with the same port has no other to be told apart by.
        world.untouched(Xdp, &packet.from("192.168.56.2:40000"), PortsExhausted);
    });
}
