//! Who may use a service, and clients that come back to their backend.

use std::{collections::BTreeSet, thread::sleep, time::Duration};

use lb_common::Algorithm::{self, Maglev, RoundRobin};
use lb_model::Service;

use crate::prelude::*;

fn guarded(service: Service, networks: &[&str]) -> Service {
    Service {
        source_ranges: networks.iter().map(|net| net.parse().unwrap()).collect(),
        ..service
    }
}

fn affine(pods: &[&str], algorithm: Algorithm, seconds: u64) -> Service {
    Service {
        affinity: Some(Duration::from_secs(seconds)),
        algorithm,
        maglev_slots: 1021,
        ..service(&[WEB], pods)
    }
}

/// The pod that a client's connection from a port goes to.
#[track_caller]
fn pod(world: &mut World, client: u8, port: u16) -> String {
    world.pod(&tcp(&format!("192.168.57.{client}:{port}"), WEB, SYN))
}

pub(crate) fn cases() {
    case("source ranges: other clients are dropped and counted, in both families").holds(|| {
        let mut world = World::new(&[
            guarded(service(&[WEB], &[POD]), &["192.168.56.0/28", "10.1.2.3/32"]),
            guarded(service(&[V6.vip], &V6.pods), &["fd00::/124"]),
            service(&[V4.second], &[POD]),
            // Ranges of one family say nothing of the other.
            guarded(service(&[V6.second], &V6.pods), &["10.0.0.0/8"]),
        ]);
        for (client, vip, verdict) in [
            ("192.168.56.1", WEB, ForwardLocal),
            ("192.168.56.15", WEB, ForwardLocal),
            ("192.168.56.16", WEB, SourceDenied),
            ("10.1.2.3", WEB, ForwardLocal),
            ("10.1.2.4", WEB, SourceDenied),
            ("192.168.56.16", V4.second, ForwardLocal),
            ("fd00::f", V6.vip, ForwardLocal),
            ("fd00::10", V6.vip, SourceDenied),
            ("fd00::10", V6.second, ForwardLocal),
        ] {
            world.send(Xdp, &tcp(client, vip, SYN), verdict);
        }
    });
    case("source ranges hold for flows that are under way, and are lifted again").holds(|| {
        let open = service(&[WEB], &[POD]);
        let syn = V4.segment(0, SYN);
        let mut world = World::new(std::slice::from_ref(&open));
        world.delivers(&syn, POD);
        world.change(&[guarded(open.clone(), &["10.0.0.0/8"])]);
        world.untouched(Xdp, &syn, SourceDenied);
        let lifted = [guarded(open, &["0.0.0.0/0"])];
        world.change(&lifted);
        world.delivers(&syn, POD);
        assert_eq!(world.change(&lifted).total(), 0);
    });
    case("session affinity: an address comes back to its pod, whatever the port").holds(|| {
        for algorithm in [RoundRobin, Maglev] {
            let mut world = World::new(&[affine(&V4.pods, algorithm, 600)]);
            let mut pods = BTreeSet::new();
            for client in 1..=60 {
                let first = pod(&mut world, client, 1000);
                for port in 1001..1005 {
                    assert_eq!(pod(&mut world, client, port), first, "{algorithm}");
                }
                pods.insert(first);
            }
            assert_eq!(pods.len(), 3, "all are used");
        }
    });
    case("session affinity: a client comes back as long as its pod takes new flows").holds(|| {
        let [a, b, c] = V4.pods;
        let web = |pods: &[&str]| affine(pods, RoundRobin, 600);
        let mut world = World::new(&[web(&[a, b, c])]);
        let now = |world: &mut World, port| [1, 2, 3].map(|client| pod(world, client, port));
        assert_eq!(now(&mut world, 1000), [a, b, c], "each its turn");
        // Others come and go: nobody moves.
        world.change(&[web(&PODS)]);
        assert_eq!(now(&mut world, 1001), [a, b, c]);
        // The second client's pod drains, while another service goes on using it.
        let other = service(&[V4.second], &V4.pods);
        world.change(&[web(&[a, &format!("{b}!"), c]), other.clone()]);
        let [first, moved, third] = now(&mut world, 1002);
        assert_eq!([&first[..], &third], [a, c]);
        assert_ne!(moved, b);
        // Its flow goes on there; the client's next ones stay where it moved to.
        assert_eq!(pod(&mut world, 2, 1001), b);
        world.change(&[web(&[a, b, c]), other]);
        assert_eq!(pod(&mut world, 2, 1003), moved);
    });
    case("session affinity ends with its time").holds(|| {
        let mut world = World::new(&[affine(&V4.pods, RoundRobin, 1)]);
        assert_eq!(pod(&mut world, 1, 1000), PODS[0]);
        assert_eq!(pod(&mut world, 1, 1001), PODS[0]);
        // The clock counts in 1.07 s.
        sleep(Duration::from_millis(2 * 1074 + 200));
        assert_eq!(pod(&mut world, 1, 1002), PODS[1], "the next turn");
    });
    case("session affinity is not inherited by the service that has the index next").holds(|| {
        let web = affine(&V4.pods, RoundRobin, 600);
        let mut world = World::new(std::slice::from_ref(&web));
        assert_eq!(
            [1, 2].map(|client| pod(&mut world, client, 1000)),
            PODS[..2]
        );
        // The pods live on for another service.
        let other = service(&[V4.second], &V4.pods);
        world.change(std::slice::from_ref(&other));
        // Indices rest for two seconds.
        sleep(Duration::from_millis(2_100));
        world.change(&[web, other]);
        let first = pod(&mut world, 2, 1001);
        assert_eq!(first, PODS[0], "the first turn, not its last pod");
    });
    case("session affinity ends where a service has no pods for a while").holds(|| {
        // The first table of all has the very pod.
        let other = service(&["192.168.56.11:70"], &[POD]);
        let web = |pods: &[&str]| affine(pods, RoundRobin, 600);
        let mut world = World::new(std::slice::from_ref(&other));
        world.change(&[other.clone(), web(&[POD])]);
        assert_eq!([1, 2].map(|client| pod(&mut world, client, 1000)), [POD; 2]);
        world.change(&[other.clone(), web(&[])]);
        world.change(&[other, web(&V4.pods)]);
        let again = [1, 2].map(|client| pod(&mut world, client, 1001));
        assert_ne!(again[0], again[1], "each has its turn");
    });
    case("session affinity holds for UDP and for no other client").holds(|| {
        let mut dns = affine(&V4.pods, RoundRobin, 600);
        dns.frontends = [frontend(&format!("{WEB}/udp"))].into();
        let mut world = World::new(&[dns]);
        for (client, pod) in [
            ("192.168.56.1:1000", PODS[0]),
            ("192.168.56.1:1001", PODS[0]),
            ("192.168.56.2:1000", PODS[1]),
            ("192.168.56.1:1002", PODS[0]),
        ] {
            world.delivers(&udp(client, WEB, b"query"), pod);
        }
    });
}
