//! Replies of local backends that get their frontend back without a record of the flow.

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

/// A service with two frontends, of which replies are restored to the first.
fn two_frontends(side: &Side, pods: &[&str]) -> [Service; 1] {
    [maglev(&[side.vip, side.second], pods)]
}

/// Every connection's replies are restored to the VIP.
#[track_caller]
fn all_restored(world: &mut World, side: &Side, pods: &[String]) {
    for (n, pod) in (0..).zip(pods) {
        restored(world, pod, &side.client(n), side.vip);
    }
}

pub(crate) fn cases() {
    case("primary: replies get the VIP back, and nothing is recorded").holds(|| {
        for side in SIDES {
            let mut world = World::new(&side.maglev(&side.pods)).settled();
            let began = all(&mut world, &side, SYN);
            all_restored(&mut world, &side, &began);
            assert_eq!(all(&mut world, &side, ACK), began);
            assert_eq!(world.recorded(), (0, 0));
            let stats = world.datapath.service_stats(0).unwrap();
            let seen = [stats.flows, stats.packets_in, stats.packets_out];
            assert_eq!(seen, [1, 2, 3].map(|each| each * u64::from(FLOWS)));
        }
    });
    case("primary: checksums hold where VIP and pod add up to the same").holds(|| {
        // Both are 0xf8b3 as the checksum has them, and 0xfd11.
        for (side, pod) in [(V4, "10.244.237.191:3000"), (V6, "[fd00:1::10]:3000")] {
            let (client, vip) = (&side.client(0), side.vip);
            let services = [vip, &format!("{vip}/udp")].map(|vip| {
                let mut service = maglev(&[vip], &[pod]);
                for endpoint in service.endpoints.values_mut() {
                    endpoint.node = Some("nuc01".to_owned());
                }
                service
            });
            let mut world = World::new(&services).settled();
            world.delivers(&side.segment(0, SYN), pod);
            restored(&mut world, pod, client, vip);
            world.delivers(&udp(client, vip, b"query"), pod);
            world.restores(&udp(pod, client, b"answer"), vip);
        }
    });
    case("primary: a new pod's flows are recorded during the drain window alone").holds(|| {
        let mut world = World::new(&V4.maglev(&V4.pods));
        let began = all(&mut world, &V4, SYN);
        let flows = usize::from(FLOWS);
        assert_eq!(world.recorded(), (flows, flows));
        world.window_passes();
        let swept = world.sweep();
        assert_eq!((swept.flows, swept.needless, swept.replies), (0, flows, 0));
        assert_eq!(all(&mut world, &V4, ACK), began);
        all_restored(&mut world, &V4, &began);
        assert_eq!(world.recorded(), (0, 0));
    });
    case("primary: flows by a further frontend are recorded and answered by that").holds(|| {
        for side in SIDES {
            let mut world = World::new(&two_frontends(&side, &side.pods)).settled();
            let began = all(&mut world, &side, SYN);
            assert_eq!(world.recorded(), (0, 0));
            for n in 0..FLOWS {
                by_another_port(&mut world, &side.segment(n, SYN).to(side.second));
            }
            all_restored(&mut world, &side, &began);
            let flows = usize::from(FLOWS);
            assert_eq!(world.recorded(), (flows, flows));
            world.window_passes();
            assert_eq!(world.sweep().needless, 0, "their replies need them");
        }
    });
    case("primary: a pod of two services has one, the other's flows are recorded").holds(|| {
        let ([a, b, c], third) = (V4.pods, V4.third);
        let in_turn = Service {
            algorithm: Algorithm::RoundRobin,
            ..maglev(&[third], &[a])
        };
        let services = [
            maglev(&[WEB], &[a, b]),
            maglev(&[V4.second], &[b, c]),
            in_turn,
        ];
        let mut world = World::new(&services).settled();
        for n in 0..FLOWS {
            let pod = world.served(&V4.segment(n, SYN));
            restored(&mut world, &pod, &V4.client(n), WEB);
            // Some of its pods are answered for by the other's frontend, so all have records.
            by_another_port(&mut world, &V4.segment(n, SYN).to(V4.second));
            let recorded = usize::from(n) + 1;
            assert_eq!(world.recorded(), (recorded, recorded));
        }
        by_another_port(&mut world, &V4.segment(0, SYN).to(third));
    });
    case("primary: the client alone establishes a connection that a change recorded").holds(|| {
        let [a, b, _] = V4.pods;
        let mut world = World::new(&V4.maglev(&[a])).settled();
        world.serves(&V4.segment(0, SYN), a);
        world.change(&V4.maglev(&[&format!("{a}!"), b]));
        for _ in 0..2 {
            world.serves(&V4.segment(0, ACK), a);
            // One that is taken to be half open would be forgotten after a minute.
            assert_eq!(world.state(CLIENT), "established");
            restored(&mut world, a, CLIENT, WEB);
        }
        assert_eq!(world.recorded(), (1, 0));
        // By one that begins within the window, the record tells who goes on.
        world.served(&V4.segment(1, SYN));
        world.window_passes();
        assert_eq!(world.state(&V4.client(1)), "syn-sent");
        world.served(&V4.segment(1, ACK));
        assert_eq!(world.state(&V4.client(1)), "established");
    });
    case("primary: the next frontend becomes it where the first one goes").holds(|| {
        let both = two_frontends(&V4, &V4.pods);
        let mut world = World::new(&both).settled();
        world.served(&V4.segment(0, SYN));
        by_another_port(&mut world, &V4.segment(1, SYN).to(V4.second));
        world.change(&[maglev(&[V4.second], &V4.pods)]);
        by_another_port(&mut world, &V4.segment(1, ACK).to(V4.second));
        assert_eq!((world.sweep().needless, world.recorded()), (0, (1, 1)));
        let goes_on = |flags| V4.segment(3, flags).to(V4.second);
        let (pod, client) = (&world.served(&goes_on(SYN)), &V4.client(3));
        restored(&mut world, pod, client, V4.second);
        // What comes first now leaves it as it is: flows rely on it.
        world.change(&both);
        restored(&mut world, pod, client, V4.second);
        world.serves(&goes_on(ACK), pod);
        by_another_port(&mut world, &V4.segment(2, SYN));
        assert_eq!(world.recorded(), (2, 2));
    });
    case("primary: a pod that leaves a service keeps that one's connections").holds(|| {
        for new in [World::new, World::leaving] {
            let [a, b, _] = V4.pods;
            let services = |pod| [maglev(&[WEB], &[pod]), maglev(&[V4.second], &[a])];
            let mut world = new(&services(a)).settled();
            world.serves(&V4.segment(0, SYN), a);
            restored(&mut world, a, CLIENT, WEB);
            world.change(&services(b));
            for _ in 0..2 {
                world.serves(&V4.segment(0, ACK), a);
                restored(&mut world, a, CLIENT, WEB);
                world.window_passes();
            }
            by_another_port(&mut world, &V4.segment(1, SYN).to(V4.second));
        }
    });
    case("primary: UDP has none, and all its flows are recorded").holds(|| {
        let mut world = World::new(&[maglev(&[&format!("{WEB}/udp")], &[POD])]).settled();
        let answer = udp(POD, CLIENT, b"answer");
        world.untouched(TcEgress, &answer, NotOurs);
        world.delivers(&udp(CLIENT, WEB, b"query"), POD);
        world.restores(&answer, WEB);
        assert_eq!(world.recorded(), (1, 1));
        // Nor has the TCP of a pod that is a backend for UDP.
        world.untouched(TcEgress, &tcp(POD, CLIENT, ACK), NotOurs);
    });
}
