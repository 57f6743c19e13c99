//! What becomes of unrecorded flows where a service gets another table, where records are swept,
//! and where the agent starts anew.

use std::time::Duration;

use lb_common::{Algorithm, Mode};
use lb_model::{Service, TrafficPolicy};

use crate::prelude::*;

/// Two pods here and two elsewhere.
fn four(side: &Side) -> Service {
    let backends = [&side.pods[..2], &side.there].concat();
    maglev(&[side.vip], &backends)
}

fn larger(side: &Side) -> Service {
    Service {
        maglev_slots: 4093,
        ..four(side)
    }
}

fn in_turn(side: &Side) -> Service {
    Service {
        algorithm: Algorithm::RoundRobin,
        ..four(side)
    }
}

fn affine(side: &Side) -> Service {
    Service {
        affinity: Some(Duration::from_secs(600)),
        ..four(side)
    }
}

/// One whose backends all fail their checks.
fn failing(side: &Side) -> Service {
    let mut service = four(side);
    for endpoint in service.endpoints.values_mut() {
        endpoint.condition = lb_model::Condition::Unhealthy;
    }
    service
}

/// Connections that send go on by another table and back, whether both are changed within a window
/// or each lasts for longer.
fn go_on(table: fn(&Side) -> Service) {
    for (side, for_long) in [(V4, false), (V6, false), (V4, true)] {
        let mut world = World::new(&[four(&side)]).settled();
        let began = all(&mut world, &side, SYN);
        assert_eq!(world.recorded(), (0, 0));
        for table in [table, four] {
            world.change(&[table(&side)]);
            assert_eq!(all(&mut world, &side, ACK), began);
            if for_long {
                world.window_passes();
            }
            assert_eq!(all(&mut world, &side, ACK), began, "again");
        }
        world.window_passes();
        assert_eq!(all(&mut world, &side, ACK), began, "after the window");
    }
}

pub(crate) fn cases() {
    case("another table: of another size, connections that send stay").holds(|| go_on(larger));
    case("another table: round robin, connections that send stay").holds(|| go_on(in_turn));
    case("another table: no pod is healthy, connections that send stay").holds(|| go_on(failing));
    case("another table: session affinity, connections that send stay").holds(|| go_on(affine));
    case("another table: a silent connection is treated as unknown afterwards").holds(|| {
        let mut world = World::new(&[four(&V4)]).settled();
        all(&mut world, &V4, SYN);
        world.change(&[larger(&V4)]);
        world.window_passes();
        let fresh = (0..FLOWS).map(|n| world.would_serve(&V4.segment(n, SYN)));
        let fresh: Vec<_> = fresh.collect();
        assert_eq!(all(&mut world, &V4, ACK), fresh);
        world.change(&[in_turn(&V4)]);
        world.window_passes();
        world.send(Xdp, &V4.segment(FLOWS, ACK), RefusedReset);
    });
    case("sweep: slots settle once no record names another backend").holds(|| {
        let [a, b, c] = V4.pods;
        let leaving = &format!("{a}!");
        let mut world = World::new(&V4.maglev(&[a])).settled();
        assert_eq!(world.datapath.settled(), (1021, 1021));
        world.serves(&V4.segment(0, SYN), a);
        world.change(&V4.maglev(&[leaving, b]));
        assert_eq!(world.datapath.settled(), (0, 1021));
        world.serves(&V4.segment(0, ACK), a);
        world.serves(&V4.segment(1, SYN), b);
        // Within the window records tell the new ones from the old ones.
        let found = world.sweep();
        assert_eq!((found.needless, found.unrecorded.is_empty()), (0, true));
        assert_eq!(world.recorded().0, 2);
        world.window_passes();
        let stale = world.sweep();
        assert_eq!(stale.needless, 1, "the one that is where its slot says");
        assert_eq!(world.recorded(), (1, 0));
        // What was found before a change says nothing after it.
        world.change(&V4.maglev(&[leaving, b, c]));
        assert_eq!(world.datapath.unrecorded(&stale.unrecorded), 0);
        world.window_passes();
        let found = world.sweep();
        world.datapath.unrecorded(&found.unrecorded);
        assert_eq!(world.datapath.settled(), (1020, 1021));
        world.serves(&V4.segment(0, ACK), a);
        assert_eq!(world.recorded(), (1, 0));
        // Until that one is over: its pod is gone.
        world.change(&V4.maglev(&[b, c]));
        let found = world.sweep();
        world.datapath.unrecorded(&found.unrecorded);
        assert_eq!(world.datapath.settled(), (1021, 1021));
        assert_eq!(world.recorded(), (0, 0));
    });
    case("restart: what began before a change stays with its pod, replies included").holds(|| {
        for side in SIDES {
            let [a, b, _] = side.pods;
            let mut world = World::new(&side.maglev(&[a])).settled();
            (0..4).for_each(|n| world.serves(&side.segment(n, SYN), a));
            // Restored without a record, still.
            let mut world = world.reopen();
            restored(&mut world, a, &side.client(0), side.vip);
            world.serves(&side.segment(0, ACK), a);
            assert_eq!(world.recorded(), (0, 0));
            let after = side.maglev(&[&format!("{a}!"), b]);
            world.change(&after);
            world.serves(&side.segment(1, ACK), a);
            let mut world = world.reopen();
            assert_eq!(world.change(&after).total(), 0);
            (0..3).for_each(|n| world.serves(&side.segment(n, ACK), a));
            world.serves(&side.segment(9, SYN), b);
            world.window_passes();
            (0..3).for_each(|n| world.serves(&side.segment(n, ACK), a));
            // Too late.
            world.serves(&side.segment(3, ACK), b);
            assert_eq!(world.recorded().0, 4);
            (0..3).for_each(|n| restored(&mut world, a, &side.client(n), side.vip));
        }
    });
    case("restart: a former table is known to the next agent").holds(|| {
        for side in SIDES {
            let mut world = World::new(&[four(&side)]).settled();
            let began = all(&mut world, &side, SYN);
            world.change(&[larger(&side)]);
            let mut world = world.reopen();
            assert_eq!(world.change(&[larger(&side)]).total(), 0);
            // Who comes next does not get its room.
            let next = maglev(&[side.second], &side.pods[2..]);
            world.change(&[larger(&side), next]);
            assert_eq!(all(&mut world, &side, ACK), began);
            world.window_passes();
            assert_eq!(all(&mut world, &side, ACK), began);
        }
    });
    case("handed over: only flows to another pod than the slot's are recorded").holds(|| {
        for side in SIDES {
            let mut world = World::new(&[four(&side)]).settled();
            let mut recorded = 0;
            for n in 0..FLOWS {
                let own = world.would_serve(&side.segment(n, SYN));
                let here = side.pods.contains(&&own[..]);
                recorded += usize::from(!here);
                let pod = world.served(&handed(side.segment(n, SYN)));
                assert!(side.pods.contains(&&pod[..]), "never sent on");
                assert!(!here || pod == own);
                world.serves(&handed(side.segment(n, ACK)), &pod);
                restored(&mut world, &pod, &side.client(n), side.vip);
            }
            assert!(recorded > 0 && recorded < FLOWS.into());
            assert_eq!(world.recorded(), (recorded, 0));
        }
    });
    case("handed over: who came to a pod before it gave way stays with it").holds(|| {
        let [a, b, _] = V4.pods;
        let mut world = World::new(&V4.maglev(&[a])).settled();
        world.change(&V4.maglev(&[&format!("{a}!"), b, V4.there[0]]));
        for n in 0..FLOWS {
            world.serves(&handed(V4.segment(n, ACK)), a);
            world.serves(&handed(V4.segment(FLOWS + n, SYN)), b);
        }
    });
    case("shared VIPs: flows that another node cannot find by hash are recorded").holds(|| {
        let dsr = maglev(&[WEB], &V4.pods);
        let nat = Service {
            elsewhere: Mode::Nat,
            ..dsr.clone()
        };
        let of_node = Service {
            external_policy: TrafficPolicy::Local,
            ..dsr.clone()
        };
        let flows = usize::from(FLOWS);
        for (service, recorded) in [(nat, flows), (of_node, flows), (dsr, 0)] {
            // Alone, no node can disagree.
            for (new, recorded) in [(World::shared as fn(&[_]) -> _, recorded), (World::new, 0)] {
                let mut world = new(std::slice::from_ref(&service)).settled();
                let began = all(&mut world, &V4, SYN);
                assert_eq!(all(&mut world, &V4, ACK), began);
                assert_eq!(world.recorded(), (recorded, recorded));
            }
        }
    });
}
