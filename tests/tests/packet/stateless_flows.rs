//! Maglev flows without records: where they go while nothing changes, within the drain window
//! of a change, and after it.

use std::{collections::BTreeSet, time::Duration};

use lb_common::{Algorithm, Mode};
use lb_model::Service;

use crate::prelude::*;

pub(crate) fn cases() {
    case("settled: all packets of a connection go one way without a record").holds(|| {
        for side in SIDES {
            let backends = [side.pods[0], side.there[0], side.there[1]];
            let mut world = World::new(&side.maglev(&backends)).settled();
            let began = all(&mut world, &side, SYN);
            assert_eq!(began.iter().collect::<BTreeSet<_>>().len(), 3);
            assert_eq!(all(&mut world, &side, ACK), began);
            assert_eq!(all(&mut world, &side, FIN | ACK), began);
            assert_eq!(world.recorded(), (0, 0));
            let stats = world.datapath.service_stats(0).unwrap();
            let (begun, packets) = (u64::from(FLOWS), 3 * u64::from(FLOWS));
            assert_eq!((stats.flows, stats.packets_in), (begun, packets));
        }
    });
    case("settled: UDP to other nodes is unrecorded, to a pod here it is recorded").holds(|| {
        let service = maglev(&[&format!("{WEB}/udp")], &[POD, V4.there[0]]);
        let mut world = World::new(&[service]).settled();
        let mut ask = || -> Vec<_> {
            let queries = (0..FLOWS).map(|n| udp(&V4.client(n), WEB, b"query"));
            queries.map(|query| world.served(&query)).collect()
        };
        let began = ask();
        assert_eq!(ask(), began);
        let here = began.iter().filter(|it| *it == POD).count();
        assert!(here > 0 && here < began.len());
        assert_eq!(world.recorded(), (here, here));
    });
    case("settled: flows by nat and of services with affinity are recorded").holds(|| {
        let nat = Service {
            elsewhere: Mode::Nat,
            ..maglev(&[WEB], &[REMOTE])
        };
        let affine = Service {
            affinity: Some(Duration::from_secs(600)),
            ..maglev(&[V4.second], &[POD])
        };
        let mut world = World::new(&[nat, affine]).settled();
        assert_eq!(world.datapath.settled(), (0, 2 * 1021));
        let first = world.goes_by_nat(Xdp, &V4.segment(0, SYN), REMOTE);
        assert_eq!(world.goes_by_nat(Xdp, &V4.segment(0, ACK), REMOTE), first);
        assert_eq!(world.recorded(), (1, 1));
        world.served(&V4.segment(1, SYN).to(V4.second));
        assert_eq!(world.recorded(), (2, 2));
    });
    case("changed: connections that send within the window stay for good").holds(|| {
        SIDES.iter().for_each(changed);
    });
    case("changed twice in a window: all connections stay where they began").holds(|| {
        let [a, b, c] = V4.pods;
        let [leaving_a, leaving_b] = &[a, b].map(|pod| format!("{pod}!"));
        // The second change goes on from the first one, or takes it back.
        for (after, third) in [(&[leaving_a, leaving_b, c][..], c), (&[a, leaving_b], a)] {
            let mut world = World::new(&V4.maglev(&[a])).settled();
            world.serves(&V4.segment(0, SYN), a);
            world.change(&V4.maglev(&[leaving_a, b]));
            world.serves(&V4.segment(1, SYN), b);
            world.change(&V4.maglev(after));
            world.serves(&V4.segment(2, SYN), third);
            for _ in 0..2 {
                for (n, pod) in (0..).zip([a, b, third]) {
                    world.serves(&V4.segment(n, ACK), pod);
                }
                world.window_passes();
            }
        }
    });
    case("changed: another connection may begin by the ports of a recorded one").holds(|| {
        let [a, b, _] = V4.pods;
        let mut world = World::new(&V4.maglev(&[a])).settled();
        world.serves(&V4.segment(0, SYN), a);
        world.change(&V4.maglev(&[&format!("{a}!"), b]));
        world.serves(&V4.segment(0, FIN | ACK), a);
        world.window_passes();
        world.serves(&V4.segment(0, SYN), b);
        world.serves(&V4.segment(0, ACK), b);
    });
    case("removed, left: unknown connections without a Maglev slot are refused").holds(|| {
        let turns = Service {
            algorithm: Algorithm::RoundRobin,
            ..maglev(&[WEB], &V4.pods)
        };
        for service in [turns, maglev(&[WEB], &[])] {
            let mut world = World::leaving(&[maglev(&[V4.second], &[POD]), service]);
            world.send(Xdp, &V4.segment(0, ACK), RefusedReset);
            assert_eq!(world.recorded(), (0, 0));
        }
    });
    case("removed: an unrecorded connection is the current pod's to refuse").holds(|| {
        let [a, b, c] = V4.pods;
        let mut world = World::new(&V4.maglev(&[a])).settled();
        world.serves(&V4.segment(0, SYN), a);
        world.change(&V4.maglev(&[b]));
        world.serves(&V4.segment(0, ACK), b);
        // Of one with a record it is known that its pod is gone.
        world.change(&V4.maglev(&[c]));
        world.send(Xdp, &V4.segment(0, ACK), RefusedReset);
    });
    case("removed, left: an unrecorded connection stays, and is recorded").holds(|| {
        for side in SIDES {
            let [a, b, _] = side.pods;
            let mut world = World::leaving(&side.maglev(&[a])).settled();
            world.serves(&side.segment(0, SYN), a);
            world.change(&side.maglev(&[b]));
            for _ in 0..2 {
                world.serves(&side.segment(0, ACK), a);
                assert_eq!(world.recorded().0, 1);
                restored(&mut world, a, &side.client(0), side.vip);
                world.window_passes();
            }
            world.serves(&side.segment(1, ACK), b);
        }
    });
    case("UDP stays within the window if its backend takes new flows").holds(|| {
        let [a, b] = V4.there;
        let services = |backends: &[&str]| [maglev(&[&format!("{WEB}/udp")], backends)];
        let query = |n| udp(&V4.client(n), WEB, b"query");
        for after in [&format!("{a}!"), &format!("{a}?"), b] {
            let mut world = World::new(&services(&[a])).settled();
            world.change(&services(&[after, b]));
            world.serves(&query(0), b);
        }
        let mut world = World::new(&services(&[a])).settled();
        world.change(&services(&[a, b]));
        for n in 0..FLOWS / 2 {
            world.serves(&query(n), a);
        }
        assert!(world.recorded().0 > 0, "none was on a slot that changed");
        world.window_passes();
        let mut moves = |n| world.would_serve(&query(n)) == b;
        assert!(!(0..FLOWS / 2).any(&mut moves), "recorded");
        assert!((FLOWS / 2..FLOWS).any(moves));
    });
}

fn changed(side: &Side) {
    let ([a, b, c], [there, other]) = (side.pods, side.there);
    let mut world = World::new(&side.maglev(&[a, b, there])).settled();
    let began = all(&mut world, side, SYN);
    assert_eq!(world.recorded(), (0, 0));
    world.change(&side.maglev(&[&format!("{a}!"), b, c, there, other]));
    let flows: Vec<_> = (0..).zip(began).collect();
    let flows = flows.into_iter().map(|(n, began)| {
        let now = world.would_serve(&side.segment(n, SYN));
        assert_ne!(now, a, "it takes nobody");
        (n, began, now)
    });
    let flows: Vec<_> = flows.collect();
    let moved = |rest| {
        let moved = flows.iter().filter(|(_, began, now)| began != now);
        moved.filter(|(n, ..)| n % 3 == rest).count()
    };
    assert!((0..3).all(|rest| moved(rest) > 0), "choose other ports");
    // A third goes on, a third begins anew, a third is silent.
    for round in 0..3 {
        for (n, began, now) in &flows {
            match n % 3 {
                0 => world.serves(&side.segment(*n, ACK), began),
                1 if round == 0 => world.serves(&side.segment(*n, SYN), now),
                1 => world.serves(&side.segment(*n, ACK), now),
                _ => {}
            }
        }
        assert_eq!(world.recorded().0, moved(0) + moved(1));
        if round > 0 {
            world.window_passes();
        }
    }
    for (n, _, now) in flows.iter().skip(2).step_by(3) {
        world.serves(&side.segment(*n, ACK), now);
    }
    let recorded = world.recorded().0;
    assert_eq!(recorded, moved(0) + moved(1), "by slots of one backend");
}
