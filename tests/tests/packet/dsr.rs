//! Packets between peers: handed over as they are, delivered where they arrive, and never
//! sent on from there.

use crate::{icmp_errors::about_reply, prelude::*};

/// A service with one backend, which is on this node.
fn on(node: &str, backend: &str) -> World {
    let mut service = dsr(service(&[WEB], &[backend]));
    for endpoint in service.endpoints.values_mut() {
        endpoint.node = Some(node.to_owned());
    }
    World::new(&[service])
}

/// Services over TCP and UDP whose backends take turns.
fn world(side: &Side, backends: &[&str]) -> World {
    World::new(&side.services(backends).map(dsr))
}

pub(crate) fn cases() {
    case("dsr: both hooks hand a packet over to the backend's node unchanged").holds(|| {
        for side in SIDES {
            let mut world = world(&side, &side.there[..1]);
            world.untouched(Xdp, &side.segment(0, SYN).ttl(1), TtlExpired);
            assert_eq!(world.recorded(), (0, 0));
            for packet in [
                side.segment(0, SYN).ttl(2),
                side.segment(0, ACK).payload(b"GET /").extended(),
                udp(&side.client(0), side.vip, b"query"),
            ] {
                let out = packet.clone().link(FROM_HERE, REMOTE_MAC);
                world.expect(Xdp, &packet, ForwardDsr, &out);
                world.expect(TcIngress, &packet, ForwardDsr, &out);
                // Behind a tag it leaves by TC, without it.
                let tagged = packet.tagged(&[10]);
                world.untouched(Xdp, &tagged, LeftToTc);
                world.expect(TcIngress, &tagged, ForwardDsr, &out);
            }
        }
    });
    case("dsr: fragments follow the first").holds(|| {
        let mut world = world(&V4, &V4.there[..1]);
        let whole = udp(CLIENT, WEB, &[7; 8000]);
        let out = whole.clone().link(FROM_HERE, REMOTE_MAC).cut(9);
        for (part, out) in whole.cut(9).iter().zip(out) {
            world.expect(Xdp, part, ForwardDsr, &out);
        }
    });
    case("dsr: round robin is exact over all nodes, and flows stay").holds(|| {
        let mut world = world(&V4, &[POD, V4.there[0]]);
        for (n, verdict) in (0..6).zip([ForwardLocal, ForwardDsr].into_iter().cycle()) {
            for flags in [SYN, ACK] {
                world.send(Xdp, &V4.segment(n, flags), verdict);
            }
        }
        assert_eq!(world.state(&V4.client(1)), "established", "without a reply");
        assert_eq!(
            world.state(&V4.client(0)),
            "syn-sent",
            "a pod here would reply"
        );
        world.send(Xdp, &V4.segment(1, FIN | ACK), ForwardDsr);
        assert_eq!(world.state(&V4.client(1)), "closing");
        // Nobody remembers this one.
        world.send(Xdp, &V4.segment(9, ACK), RefusedReset);
        // Errors about replies go to where those come from.
        let error = about_reply(&V4, 1, WEB);
        let out = error.clone().link(FROM_HERE, REMOTE_MAC);
        world.expect(Xdp, &error, ErrorDsr, &out);
        world.expect(TcIngress, &error, ErrorDsr, &out);
        let (error, out) = (about_reply(&V4, 0, WEB), about_reply(&V4, 0, POD));
        world.expect(Xdp, &handed(error), ErrorLocal, &handed(out));
    });
    case("dsr: packets from a peer go to pods of this node alone").holds(|| {
        for side in SIDES {
            let [a, b, _] = side.pods;
            let mut world = world(&side, &[a, b, side.there[0]]);
            for (n, pod) in (0..6).zip([a, b].into_iter().cycle()) {
                for flags in [SYN, ACK] {
                    world.delivers(&handed(side.segment(n, flags)), pod);
                }
                world.restores(&tcp(pod, &side.client(n), ACK), side.vip);
            }
        }
    });
    case("dsr: what a peer handed over is never sent on").holds(|| {
        let elsewhere = "192.168.56.11:81";
        let services = [
            dsr(service(&[WEB], &V4.there)),
            service(&[elsewhere], &[REMOTE]),
        ];
        let mut world = World::new(&services);
        let request = tcp(CLIENT, elsewhere, SYN);
        for hook in [Xdp, TcIngress] {
            for packet in [V4.segment(0, SYN), V4.segment(0, ACK), request.clone()] {
                world.untouched(hook, &handed(packet), NotHere);
            }
        }
        // Nor does a flow that this node began itself, as the one that announced the VIP then.
        world.send(Xdp, &V4.segment(0, SYN), ForwardDsr);
        world.untouched(Xdp, &handed(V4.segment(0, ACK)), NotHere);
        world.untouched(Xdp, &handed(about_reply(&V4, 0, WEB)), NotHere);
        // Nor is an answer of a backend, which no peer hands over.
        let source = world.goes_by_nat(Xdp, &request, REMOTE);
        world.untouched(Xdp, &handed(tcp(REMOTE, &source, ACK)), NotOurs);
    });
    case("dsr: a client on the backend's own node is served by nat, and keeps it").holds(|| {
        let (client, there) = ("192.168.56.102:5000", V4.there[0]);
        let mut world = world(&V4, &[there]);
        let segment = |flags| tcp(client, WEB, flags).link(REMOTE_MAC, NODE_MAC);
        let source = world.goes_by_nat(Xdp, &segment(SYN), there);
        assert_eq!(world.goes_by_nat(Xdp, &segment(ACK), there), source);
        let reply = tcp(there, &source, ACK).link(REMOTE_MAC, NODE_MAC);
        let out = reply.clone().from(WEB).to(client).sent_on(REMOTE_MAC);
        world.expect(Xdp, &reply, ReplyNat, &out);
    });
    case("dsr: a silent node gets nothing, one on another LAN is reached by nat").holds(|| {
        on("far", REMOTE).goes_by_nat(Xdp, &V4.segment(0, SYN), REMOTE);
        let mut world = on("silent", V4.there[0]);
        world.untouched(Xdp, &V4.segment(0, SYN), LeftToTc);
        world.untouched(TcIngress, &V4.segment(0, SYN), NoPeer);
    });
}
