//! Connections to and from backends that come by no frontend: they are left alone.

use crate::prelude::*;

/// A client's segment to the first pod's own address, which passes as it is.
#[track_caller]
fn passes(world: &mut World, hook: Hook, side: &Side, n: u16, flags: u8) {
    let packet = side.segment(n, flags).to(side.pods[0]);
    world.untouched(hook, &packet, NotOurs);
}

/// What that pod sends to a client leaves as the pod's.
#[track_caller]
fn left_alone(world: &mut World, side: &Side, n: u16, flags: u8) {
    let packet = tcp(side.pods[0], &side.client(n), flags);
    world.untouched(TcEgress, &packet.payload(b"HTTP/1.1 200"), NotOurs);
}

fn world(side: &Side) -> World {
    World::new(&side.maglev(&side.pods[..1])).settled()
}

pub(crate) fn cases() {
    case("direct: a connection to a pod's own address stays as it is").holds(|| {
        for side in SIDES {
            let mut world = world(&side);
            // TC sees it after XDP has.
            let passes = |world: &mut World, flags| {
                passes(world, Xdp, &side, 0, flags);
                passes(world, TcIngress, &side, 0, flags);
            };
            passes(&mut world, SYN);
            for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
                left_alone(&mut world, &side, 0, flags);
                passes(&mut world, ACK);
            }
            assert_eq!((world.direct(), world.recorded()), (1, (0, 0)));
            // Another client's is none of these.
            world.served(&side.segment(1, SYN));
            restored(&mut world, side.pods[0], &side.client(1), side.vip);
        }
    });
    case("direct: what XDP sent to the pod is not taken for one where TC sees it").holds(|| {
        for side in SIDES {
            let mut world = world(&side);
            for flags in [SYN, ACK] {
                world.serves(&side.segment(0, flags), side.pods[0]);
                passes(&mut world, TcIngress, &side, 0, flags);
            }
            assert_eq!(world.direct(), 0);
            restored(&mut world, side.pods[0], &side.client(0), side.vip);
        }
    });
    case("direct: by the ports of one that is over the VIP may be reached").holds(|| {
        for side in SIDES {
            let (mut world, pod) = (world(&side), side.pods[0]);
            passes(&mut world, Xdp, &side, 0, SYN);
            left_alone(&mut world, &side, 0, SYN | ACK);
            by_another_port(&mut world, &side.segment(0, SYN));
            // It goes on as it was.
            passes(&mut world, Xdp, &side, 0, ACK);
            passes(&mut world, Xdp, &side, 0, RST);
            assert_eq!(world.direct(), 1);
            world.direct_were_silent(20);
            by_another_port(&mut world, &side.segment(0, ACK));
            world.served(&side.segment(0, RST));
            world.serves(&side.segment(0, SYN), pod);
            assert_eq!(world.direct(), 0, "a SYN by the VIP forgets it");
            restored(&mut world, pod, &side.client(0), side.vip);
        }
    });
    case("direct: a sweep forgets those that are over or were silent for a day").holds(|| {
        let mut world = world(&V4);
        for n in 0..5 {
            passes(&mut world, Xdp, &V4, n, SYN);
        }
        // The last one gets no answer, the one before is reset, and one more is ended, of which
        // the last acknowledgement comes after that.
        for (n, flags) in [
            (0, ACK),
            (1, ACK),
            (2, ACK),
            (3, ACK),
            (3, RST),
            (2, FIN | ACK),
            (2, ACK),
        ] {
            passes(&mut world, Xdp, &V4, n, flags);
        }
        for (silent, left, why) in [
            (0, 5, "all are there"),
            (20, 4, "the reset one is gone"),
            (50, 3, "and the one that never got an answer"),
            (3_500, 3, "one ended, but its backend may go on"),
            (200, 2, "and is gone by now"),
            (80_000, 2, "the others have a day"),
        ] {
            world.direct_were_silent(silent);
            world.sweep();
            assert_eq!(world.direct(), left, "{why}");
        }
        left_alone(&mut world, &V4, 0, ACK);
        passes(&mut world, Xdp, &V4, 0, ACK);
        world.direct_were_silent(30_000);
        world.sweep();
        assert_eq!(world.direct(), 1, "it has sent something since");
        left_alone(&mut world, &V4, 0, ACK);
    });
    case("direct: a pod may open connections from the port that it serves").holds(|| {
        for side in SIDES {
            let mut world = world(&side);
            for flags in [SYN, ACK, ACK | PSH, FIN | ACK] {
                left_alone(&mut world, &side, 7, flags);
                passes(&mut world, Xdp, &side, 7, ACK);
            }
            assert_eq!((world.direct(), world.recorded()), (1, (0, 0)));
        }
    });
    case("direct: connections from before there was a service are left alone").holds(|| {
        for side in SIDES {
            let (mut world, pod) = (World::new(&[]), side.pods[0]);
            passes(&mut world, Xdp, &side, 0, ACK);
            left_alone(&mut world, &side, 0, ACK);
            world.change(&side.maglev(&[pod]));
            // Nothing has been seen of it yet, but this is the window to wait in.
            left_alone(&mut world, &side, 0, ACK | PSH);
            // By then it is known, if its client says anything.
            passes(&mut world, Xdp, &side, 0, ACK);
            // New ones by the VIP are restored to that, and recorded in the window alone.
            for n in [1, 2] {
                left_alone(&mut world, &side, 0, ACK | PSH);
                world.served(&side.segment(n, SYN));
                restored(&mut world, pod, &side.client(n), side.vip);
                assert_eq!(world.recorded(), (1, 1));
                world.window_passes();
            }
        }
    });
    case("direct: only TCP to a backend's own port is noted, and not by a dry run").holds(|| {
        let services = [WEB, &format!("{WEB}/udp")].map(|vip| maglev(&[vip], &[POD]));
        let mut world = World::new(&services).settled();
        for packet in [
            tcp(CLIENT, "10.244.1.2:3001", SYN),
            tcp(CLIENT, "10.244.1.3:3000", SYN),
            udp(CLIENT, POD, b"query"),
        ] {
            world.untouched(Xdp, &packet, NotOurs);
        }
        assert_eq!(world.direct(), 0);
        let (ingress, packet) = (world.ingress, tcp(CLIENT, POD, SYN).bytes());
        let told = world.datapath.explain_frame(&packet, ingress).unwrap();
        assert_eq!((told.verdict, world.direct()), (NotOurs, 0));
        // Nor does it forget.
        passes(&mut world, Xdp, &V4, 0, SYN);
        world.would_serve(&V4.segment(0, SYN));
        assert_eq!(world.direct(), 1);
        // From the port of no service, the pod is nobody's backend.
        world.untouched(TcEgress, &tcp("10.244.1.2:3001", CLIENT, ACK), NotOurs);
    });
}
