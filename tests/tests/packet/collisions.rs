//! One client port towards two addresses of one pod: the pod must be able to tell the flows apart, and
//! each gets its replies.

use std::collections::BTreeSet;

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

/// A service with two frontends, and what gives another to its pods.
fn services(side: &Side, algorithm: Algorithm) -> [Service; 2] {
    let pods = &side.pods[..1];
    let service = |frontends: &[&str]| Service {
        algorithm,
        ..maglev(frontends, pods)
    };
    [service(&[side.vip, side.second]), service(&[side.third])]
}

pub(crate) fn cases() {
    case("collision: in any order of a pod's addresses all connections live").holds(|| {
        for side in SIDES {
            let pod = side.pods[0];
            let ways = [side.vip, side.second, side.third, pod];
            for algorithm in [Algorithm::Maglev, Algorithm::RoundRobin] {
                let mut world = World::new(&services(&side, algorithm)).settled();
                for (n, first) in (0..).zip(ways) {
                    // All come by the ports of one client, and each goes on while others begin.
                    let mut open = Vec::new();
                    for way in [first].into_iter().chain(ways).chain([first]) {
                        if !open.contains(&way) {
                            open.push(way);
                            connect(&mut world, &side.segment(n, SYN).to(way));
                        }
                        let seen = open.iter().map(|way| {
                            let packet = side.segment(n, ACK).to(way);
                            connect(&mut world, &packet)
                        });
                        let seen: BTreeSet<String> = seen.collect();
                        assert_eq!(seen.len(), open.len(), "the pod takes two for one");
                    }
                }
            }
        }
    });
}

/// Sends a client's segment, and the answer to that; gives the source that the pod sees.
#[track_caller]
fn connect(world: &mut World, packet: &Packet) -> String {
    let (client, way) = endpoints(&packet.bytes());
    let (seen, pod) = endpoints(&world.run(packet));
    let reply = tcp(&pod, &seen, SYN | ACK);
    let out = world
        .datapath
        .test_run(TcEgress, &reply.bytes(), world.ingress)
        .unwrap();
    assert_eq!(
        endpoints(&out.bytes),
        (way, client),
        "whom the answer reaches"
    );
    seen
}
