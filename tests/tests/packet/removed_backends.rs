//! Connections whose backend is gone, where they are left to it (`--gone-flows leave`).

use std::{thread::sleep, time::Duration};

use lb_model::Service;

use crate::{icmp_errors::about_reply, prelude::*};

fn web(pods: &[&str]) -> [Service; 1] {
    [service(&[WEB], pods)]
}

pub(crate) fn cases() {
    case("gone, left: a connection goes on with its pod, both ways; new ones do not").holds(|| {
        let [pod, other, _] = V4.pods;
        let (syn, segment) = (V4.segment(0, SYN), V4.segment(0, ACK));
        let mut world = World::leaving(&web(&[pod, other]));
        world.delivers(&syn, pod);
        for pods in [&[other][..], &[]] {
            world.change(&web(pods));
            assert_eq!(world.change(&web(pods)).total(), 0);
            world.delivers(&segment, pod);
            world.restores(&tcp(pod, CLIENT, ACK), WEB);
            // The client's router about that answer.
            let error = about_reply(&V4, 0, WEB);
            world.expect(Xdp, &error, ErrorLocal, &about_reply(&V4, 0, pod));
            let backend = world.datapath.flows(9).unwrap().0[0].backend.unwrap();
            assert_eq!(backend.alive, 0);
        }
        // Nobody is left for new ones; where somebody is, a client that begins anew goes there.
        world.send(Xdp, &V4.segment(1, SYN), RefusedReset);
        world.change(&web(&[other]));
        world.delivers(&syn, other);
        world.delivers(&segment, other);
    });
    case("gone, left: a connection by nat goes on, both ways").holds(|| {
        let mut world = World::leaving(&web(&[REMOTE]));
        let source = world.goes_by_nat(Xdp, &V4.segment(0, SYN), REMOTE);
        world.change(&web(&[POD]));
        let again = world.goes_by_nat(Xdp, &V4.segment(0, ACK), REMOTE);
        assert_eq!(again, source);
        world.answers(tcp(REMOTE, &source, ACK), WEB, CLIENT);
    });
    case("gone, left or not: UDP moves at once").holds(|| {
        let [pod, other, _] = V4.pods;
        let services = |pods: &[&str]| [service(&[&format!("{WEB}/udp")], pods)];
        for world in [World::new, World::leaving] {
            let mut world = world(&services(&[pod, other]));
            let query = udp(CLIENT, WEB, b"query");
            world.delivers(&query, pod);
            world.change(&services(&[other]));
            world.delivers(&query, other);
        }
    });
    case("gone, left: a sweep leaves them, and takes them where they are reset").holds(|| {
        for (left, world) in [World::new, World::leaving].into_iter().enumerate() {
            let mut world = world(&web(&[POD]));
            world.delivers(&V4.segment(0, SYN), POD);
            world.change(&web(&[]));
            assert_eq!(world.sweep().flows, 1 - left);
            assert_eq!(world.recorded().0, left);
        }
    });
    case("gone, left: backends that come later take other places").holds(|| {
        let after = web(&[PODS[1], POD]);
        let mut world = World::leaving(&web(&[POD]));
        world.delivers(&V4.segment(0, SYN), POD);
        world.change(&web(&[]));
        // Longer than what was given up rests.
        sleep(Duration::from_secs(3));
        world.change(&after);
        world.delivers(&V4.segment(0, ACK), POD);
        // An agent that starts over the same maps, too.
        let mut world = world.reopen();
        assert_eq!(world.change(&after).total(), 0);
        world.delivers(&V4.segment(0, ACK), POD);
    });
}
