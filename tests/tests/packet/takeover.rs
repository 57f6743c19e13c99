//! VIPs that come from another node: what began there goes back, also where slots tell where
//! flows go.

use lb_common::Algorithm;

use crate::{
    common::node::{find, is_at, neighbour_mac},
    icmp_errors::about_reply,
    prelude::*,
};

/// nuc02.
const OTHER: Option<&str> = Some("192.168.56.102");
/// The sender's address where a frame goes back to the node that had the VIP before: of this
/// node, of nuc02, and of both where it has come back once already.
const BACK_FROM_HERE: [u8; 6] = [0x6e, 0x61, 0x73, 0, 0, 0x65];
const BACK_FROM_PEER: [u8; 6] = [0x6e, 0x61, 0x73, 0, 0, 0x66];
const LAST_BACK_FROM_HERE: [u8; 6] = [0x6e, 0x61, 0x74, 0, 0, 0x65];
const LAST_BACK_FROM_PEER: [u8; 6] = [0x6e, 0x61, 0x74, 0, 0, 0x66];

/// A segment of flow `n` goes to where the VIP was before.
#[track_caller]
fn goes_back(world: &mut World, side: &Side, n: u16) {
    let packet = side.segment(n, ACK);
    let out = packet.clone().link(BACK_FROM_HERE, REMOTE_MAC);
    world.expect(Xdp, &packet, Returned, &out);
}

/// A node that has had the service for long and has never had the VIP.
fn world(side: &Side) -> World {
    let backends = [&side.pods[..2], &side.there[..]].concat();
    World::shared(&[maglev(&[side.vip], &backends)]).settled()
}

pub(crate) fn cases() {
    case("moved: a connection that is not known goes back to where the VIP was").holds(|| {
        let services = SIDES.map(|side| side.services(&side.pods[..1]));
        let mut world = World::new(&services.concat());
        world.take_over_from(OTHER);
        for side in SIDES {
            for stray in [
                side.segment(0, ACK).payload(b"more"),
                side.segment(0, FIN | ACK),
                // An error about such a connection goes there, too.
                about_reply(&side, 0, side.vip),
            ] {
                let out = stray.clone().link(BACK_FROM_HERE, REMOTE_MAC);
                for hook in [Xdp, TcIngress, Xdp] {
                    world.expect(hook, &stray, Returned, &out);
                }
            }
            assert_eq!(world.recorded(), (0, 0));
            // From the very node that it would go to: that one knows no such VIP any more.
            let routed = side.segment(0, ACK).link(REMOTE_MAC, NODE_MAC);
            world.send(Xdp, &routed, RefusedReset);
        }
        // What begins, begins here, and is known from then on.
        for side in SIDES {
            let query = udp(&side.client(0), side.vip, b"query");
            for packet in [side.segment(0, SYN), side.segment(0, ACK), query] {
                world.delivers(&packet, side.pods[0]);
            }
        }
        // A second agent over the same maps goes on so, until it is told otherwise.
        let mut world = world.reopen();
        goes_back(&mut world, &V6, 1);
        world.take_over_from(None);
        world.send(Xdp, &V6.segment(1, ACK), RefusedReset);
    });
    case("moved: what comes back is served as it began, or as by anybody").holds(came_back);
    case("moved: from one that is away nobody takes connections, and others go on").holds(|| {
        let mut maglev = service(&[WEB], &V4.there[..1]);
        maglev.algorithm = Algorithm::Maglev;
        let mut world = World::new(&[maglev, service(&[V4.second], &[POD])]);
        world.take_over_from(Some("192.168.56.250"));
        // TC finds that the neighbour does not answer either.
        world.untouched(Xdp, &V4.segment(0, ACK), LeftToTc);
        world.send(TcIngress, &V4.segment(0, ACK), ForwardNat);
        world.send(TcIngress, &tcp(CLIENT, V4.second, ACK), RefusedReset);
    });
    case("takeover: connections of before go back until they end, new ones stay").holds(|| {
        for side in SIDES {
            let mut world = world(&side);
            world.take_over_from(OTHER);
            assert_eq!(world.datapath.settled(), (0, 1021));
            for _ in 0..2 {
                goes_back(&mut world, &side, 0);
            }
            assert_eq!(world.recorded().0, 1);
            // What begins here stays here, and is recorded for as long as not all is known.
            let here = world.served(&side.segment(1, SYN));
            assert_eq!(world.served(&side.segment(1, ACK)), here);
            assert_eq!(world.recorded().0, 2);
            world.window_passes();
            goes_back(&mut world, &side, 0);
            assert_eq!(world.served(&side.segment(1, ACK)), here);
            // A scan settles all slots but that of the connection which still goes back.
            let found = world.sweep();
            assert_eq!((found.flows, found.needless), (0, 1));
            assert_eq!(world.datapath.unrecorded(&found.unrecorded), 1020);
            goes_back(&mut world, &side, 0);
            assert_eq!(world.served(&side.segment(1, ACK)), here);
            assert_eq!(world.recorded().0, 1);
            // It opens one anew by the same ports: that begins here.
            let anew = world.served(&side.segment(0, SYN));
            assert_eq!(world.served(&side.segment(0, ACK)), anew);
        }
    });
    case("takeover: where the node before is lost, the hash tells where flows go on").holds(|| {
        let mut world = world(&V4);
        let began = all(&mut world, &V4, SYN);
        world.take_over_from(OTHER);
        goes_back(&mut world, &V4, 0);
        // Nobody else knows more than the hash by then.
        world.take_over_from(None);
        assert_eq!(all(&mut world, &V4, ACK), began);
        assert_eq!(world.sweep().flows, 0, "it is this node's by now");
        world.window_passes();
        let found = world.sweep();
        assert_eq!(found.needless, usize::from(FLOWS));
        // Who is asked for is told at every change among nodes, mostly with nothing new.
        let (nobody, nothing) = Default::default();
        world.datapath.set_formers(&nobody, &nothing).unwrap();
        assert_eq!(world.datapath.unrecorded(&found.unrecorded), 1021);
        assert_eq!(all(&mut world, &V4, ACK), began);
        assert_eq!(world.recorded(), (0, 0));
    });
    case("takeover: what the node before hands over is served here from then on").holds(|| {
        let mut world = world(&V4);
        world.take_over_from(OTHER);
        for n in 0..FLOWS {
            goes_back(&mut world, &V4, n);
            // That node hands over what is for a pod of this one.
            let pod = world.served(&handed(V4.segment(n, ACK)));
            assert_eq!(world.served(&V4.segment(n, ACK)), pod, "at once");
        }
    });
    case("takeover: what a node that died had handed over stays with its pods").holds(|| {
        let mut world = world(&V4);
        // Of some the slot names a backend elsewhere: their node saw another table.
        let pods: Vec<_> = (0..FLOWS)
            .map(|n| world.served(&handed(V4.segment(n, SYN))))
            .collect();
        world.take_over_from(None);
        for _ in 0..2 {
            assert_eq!(all(&mut world, &V4, ACK), pods);
            let found = world.sweep();
            let settled = world.datapath.unrecorded(&found.unrecorded);
            assert!(world.recorded().0 > 0 && settled < 1021, "{settled} slots");
        }
        assert!(world.datapath.settled().0 > 900);
    });
    case("takeover: connections of a service that is known later go back, too").holds(|| {
        let mut world = World::shared(&[]);
        world.take_over_from(OTHER);
        world.change(&[maglev(&[WEB], &V4.pods)]);
        goes_back(&mut world, &V4, 0);
        world.served(&V4.segment(1, SYN));
        assert_eq!(world.recorded().0, 2);
        // A change in between does not make it this node's.
        world.change(&[maglev(&[WEB], &V4.pods[..1])]);
        goes_back(&mut world, &V4, 0);
        goes_back(&mut world, &V4, 2);
        assert_eq!(world.datapath.settled().0, 0);
    });
    case("takeover: a connection of another node does not go by the nat of a moment ago").holds(
        || {
            let direct = maglev(&[WEB], &V4.there[..1]);
            // Until this node knows the way to the pod's node.
            let mut by_nat = direct.clone();
            by_nat.elsewhere = lb_common::Mode::Nat;
            let mut world = World::shared(&[by_nat]);
            world.take_over_from(OTHER);
            world.change(&[direct]);
            let stray = V4.segment(0, ACK).link(LAST_BACK_FROM_PEER, NODE_MAC);
            world.send(Xdp, &stray, ForwardDsr);
        },
    );
    case("takeover: records of what went to a node that is lost are swept").holds(|| {
        let mut world = world(&V4);
        world.take_over_from(OTHER);
        goes_back(&mut world, &V4, 0);
        world.take_over_from(None);
        assert_eq!((world.sweep().flows, world.recorded().0), (1, 0));
    });
}

fn came_back() {
    let back = |n, flags| V4.segment(n, flags).link(BACK_FROM_PEER, NODE_MAC);
    let nat = "192.168.56.12:80";
    let there = V4.there[0];
    let mut world = World::new(&[
        dsr(service(&[WEB], &[POD, there])),
        service(&[nat], &[REMOTE]),
    ]);
    // Both nodes have had it: frames go back once.
    world.take_over_from(OTHER);
    let pods = [ForwardLocal, ForwardDsr];
    for (n, verdict) in (0..).zip(pods) {
        world.send(Xdp, &V4.segment(n, SYN), verdict);
    }
    let source = world.goes_by_nat(Xdp, &tcp(CLIENT, nat, SYN), REMOTE);
    for (n, verdict) in (0..).zip(pods) {
        world.send(Xdp, &back(n, ACK), verdict);
    }
    let again = world.goes_by_nat(Xdp, &back(0, ACK).to(nat), REMOTE);
    assert_eq!(again, source);
    // What is not known here either goes back once more, and then is refused: by the way to
    // the client, since it did not come from there.
    world.take_over_from(Some("192.168.56.109"));
    let third = neighbour_mac(find("uplink"), 109);
    is_at([192, 168, 56, 109].into(), third, "uplink");
    let out = V4.segment(9, ACK).link(LAST_BACK_FROM_HERE, third);
    world.expect(Xdp, &back(9, ACK), Returned, &out);
    let to_client = [CLIENT_MAC, NODE_MAC].concat();
    let last = V4.segment(9, ACK).link(LAST_BACK_FROM_PEER, NODE_MAC);
    assert_eq!(world.send(Xdp, &last, RefusedReset)[..12], to_client);
    // So it is with what a peer handed over and lost its backend here.
    world.send(Xdp, &handed(V4.segment(0, SYN)), ForwardLocal);
    world.change(&[dsr(service(&[WEB], &[there]))]);
    let orphan = handed(V4.segment(0, ACK));
    assert_eq!(world.send(Xdp, &orphan, RefusedReset)[..12], to_client);
}
