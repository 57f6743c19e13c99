//! What the program remembers: turns, flows, and backends that come and go.

use std::{collections::BTreeMap, thread, time::Duration};

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

fn web(pods: &[&str]) -> Service {
    service(&[WEB], pods)
}

/// The pods that connections go to which begin now.
#[track_caller]
fn begin(world: &mut World, flows: std::ops::Range<u16>) -> Vec<String> {
    flows.map(|n| world.pod(&V4.segment(n, SYN))).collect()
}

/// A segment of a pod to flow 0's client.
fn reply(pod: &str, flags: u8) -> Packet {
    tcp(pod, CLIENT, flags)
}

pub(crate) fn cases() {
    case("round robin: exactly in turn, and weights interleave").holds(|| {
        let order = begin(&mut World::new(&[web(&PODS)]), 0..10);
        assert_eq!(order, [PODS, PODS].concat());
        let [a, b, c] = V4.pods;
        let mut heavy = web(&[a, b, c]);
        for (endpoint, weight) in heavy.endpoints.values_mut().zip([5, 1, 1]) {
            endpoint.weight = weight;
        }
        // The order that nginx documents for 5, 1, 1.
        let order = begin(&mut World::new(&[heavy]), 0..7);
        assert_eq!(order, [a, a, b, a, c, a, a]);
    });
    case("Maglev: a 5-tuple falls on the same pod at every node").holds(|| {
        let by_maglev = Service {
            algorithm: Algorithm::Maglev,
            ..web(&PODS)
        };
        let mut first = World::new(std::slice::from_ref(&by_maglev));
        // Another node, with another history, which has not seen how a connection began.
        let other = service(&["192.168.56.12:80"], &PODS);
        let mut second = World::new(std::slice::from_ref(&other));
        second.change(&[other, by_maglev]);
        let mut counts = BTreeMap::<_, u32>::new();
        for n in 0..500 {
            let pod = first.pod(&V4.segment(n, SYN));
            assert_eq!(pod, second.pod(&V4.segment(n, ACK)), "flow {n}");
            *counts.entry(pod).or_default() += 1;
        }
        assert_eq!(counts.len(), 5, "{counts:?}");
        let even = counts.values().all(|n| (60..150).contains(n));
        assert!(even, "{counts:?}");
    });
    case("a flow stays with its pod when pods come and go, until its own goes").holds(|| {
        for algorithm in [Algorithm::RoundRobin, Algorithm::Maglev] {
            let pods = |pods| Service {
                algorithm,
                ..web(pods)
            };
            let mut world = World::new(&[pods(&PODS[..3])]);
            let before = begin(&mut world, 0..60);
            world.change(&[pods(&PODS)]);
            for (n, pod) in (0..).zip(&before) {
                let now = world.pod(&V4.segment(n, ACK));
                assert_eq!(now, *pod, "after two pods came");
            }
            world.change(&[pods(&PODS[1..])]);
            for (n, pod) in (0..).zip(&before) {
                let segment = V4.segment(n, ACK);
                if pod == POD {
                    world.send(Xdp, &segment, RefusedReset);
                } else {
                    assert_eq!(world.pod(&segment), *pod, "after another pod went");
                }
            }
        }
    });
    case("a draining pod keeps its flows and takes no new ones").holds(|| {
        let [a, b, _] = V4.pods;
        let mut world = World::new(&[web(&[a, b])]);
        assert_eq!(begin(&mut world, 0..1), [a]);
        world.change(&[web(&[&format!("{a}!"), b])]);
        assert_eq!(world.pod(&V4.segment(0, ACK)), a);
        assert_eq!(begin(&mut world, 1..5), [b; 4]);
    });
    case("a pod that fails its check keeps established connections only").holds(|| {
        let [a, b, _] = V4.pods;
        let udp_web = format!("{WEB}/udp");
        let services = |first: &str| [WEB, &udp_web].map(|vip| service(&[vip], &[first, b]));
        let mut world = World::new(&services(a));
        assert_eq!(begin(&mut world, 0..3), [a, b, a]);
        let query = udp(CLIENT, WEB, b"query");
        assert_eq!(world.pod(&query), a);
        world.change(&services(&format!("{a}?")));
        assert_eq!(world.pod(&V4.segment(0, ACK)), a);
        // A SYN that nobody has answered, sent once more.
        assert_eq!(world.pod(&V4.segment(2, SYN)), b);
        assert_eq!(world.pod(&V4.segment(2, ACK)), b);
        assert_eq!(world.pod(&query), b);
        // Where it is sound again, whoever has gone elsewhere stays there.
        world.change(&services(a));
        assert_eq!(world.pod(&V4.segment(0, ACK)), a);
        assert_eq!(world.pod(&V4.segment(2, ACK)), b);
    });
    case("a pod that comes back does not inherit the flows of its former life").holds(|| {
        let mut world = World::new(&[web(&[POD])]);
        begin(&mut world, 0..1);
        for rest in [0, 3] {
            world.change(&[web(&[])]);
            // Within the rest a new index is taken, after it the old one again.
            thread::sleep(Duration::from_secs(rest));
            world.change(&[web(&[POD])]);
            world.send(Xdp, &V4.segment(0, ACK), RefusedReset);
        }
    });
    case("a SYN takes a new turn where the connection by its ports is closed").holds(|| {
        let [a, b, c] = V4.pods;
        let mut world = World::new(&[web(&PODS)]);
        assert_eq!(begin(&mut world, 0..1), [a]);
        assert_eq!(begin(&mut world, 0..1), [a], "a SYN sent again");
        world.restores(&reply(a, SYN | ACK), WEB);
        world.delivers(&V4.segment(0, ACK), a);
        world.restores(&reply(a, FIN | ACK), WEB);
        world.delivers(&V4.segment(0, FIN | ACK), a);
        assert_eq!(begin(&mut world, 0..1), [b]);
        world.restores(&reply(b, RST), WEB);
        assert_eq!(begin(&mut world, 0..1), [c]);
    });
    case("the states of a connection, as `naru flows` shows them").holds(|| {
        let [client, pod] = [true, false];
        let opened = [(client, SYN, "syn-sent"), (pod, SYN | ACK, "syn-received")];
        for (what, segments) in [
            (
                "it is closed by both",
                vec![
                    (client, ACK, "established"),
                    (pod, FIN | ACK, "closing"),
                    (client, FIN | ACK, "closed"),
                ],
            ),
            (
                "an RST was forged: it goes on",
                vec![(client, RST, "reset"), (client, ACK, "established")],
            ),
            (
                "a SYN-ACK that is sent again after the client's FIN is the flow's",
                vec![
                    (client, FIN | ACK, "closing"),
                    (pod, SYN | ACK, "closing"),
                    (pod, ACK, "closing"),
                ],
            ),
        ] {
            println!("{what}");
            let mut world = World::new(&[web(&[POD])]);
            for (by_client, flags, state) in opened.into_iter().chain(segments) {
                if by_client {
                    world.delivers(&V4.segment(0, flags), POD);
                } else {
                    world.restores(&reply(POD, flags), WEB);
                }
                assert_eq!(world.state(CLIENT), state);
            }
        }
    });
    case("a direct connection by a port that a closed flow had is left alone").holds(|| {
        let mut world = World::new(&[web(&[POD])]);
        world.delivers(&V4.segment(0, SYN), POD);
        world.restores(&reply(POD, SYN | ACK), WEB);
        world.restores(&reply(POD, FIN | ACK), WEB);
        world.delivers(&V4.segment(0, FIN | ACK), POD);
        for flags in [SYN | ACK, ACK, FIN | ACK] {
            world.untouched(TcEgress, &reply(POD, flags), NotOurs);
        }
        // Until the client comes by the service again.
        world.delivers(&V4.segment(0, SYN), POD);
        world.restores(&reply(POD, SYN | ACK), WEB);
    });
    case("counters of service and backend add up").holds(|| {
        let mut world = World::new(&[web(&[POD])]);
        world.delivers(&V4.segment(0, SYN), POD);
        world.delivers(&V4.segment(0, ACK), POD);
        world.restores(&reply(POD, SYN | ACK), WEB);
        let stats = world.datapath.service_stats(0).unwrap();
        let packets = (stats.flows, stats.packets_in, stats.packets_out);
        assert_eq!(packets, (1, 2, 1));
        assert_eq!((stats.bytes_in, stats.bytes_out), (2 * 54, 54));
        assert_eq!(world.datapath.backend_stats(1).unwrap(), stats);
    });
    case("a service that is gone is gone, and its index starts from zero").holds(|| {
        let mut world = World::new(&[web(&PODS)]);
        begin(&mut world, 0..1);
        world.change(&[]);
        world.untouched(Xdp, &V4.segment(0, ACK), NotOurs);
        thread::sleep(Duration::from_secs(3));
        world.change(&[service(&["192.168.56.12:80"], &PODS)]);
        assert_eq!(world.datapath.service_stats(0).unwrap().flows, 0);
    });
}
