//! Ports that `nat` flows come from: who has one, and who makes room where there is none.

use std::{collections::BTreeSet, thread, time::Duration};

use lb_model::Snat;

use crate::{nat_fast_path::connect, prelude::*};

/// A service whose backend sees clients by four ports.
fn four_ports(frontend: &str) -> World {
    let source = Snat::shared([192, 168, 56, 101].into(), 61_001..=61_004);
    World::with_snat(&[service(&[frontend], &[REMOTE])], source)
}

/// A segment of client `n`; gives where the backend sees it come from.
#[track_caller]
fn request(world: &mut World, n: u16, flags: u8) -> String {
    world.goes_by_nat(Xdp, &V4.segment(n, flags), REMOTE)
}

/// A datagram of client `n`, and its answer; gives where the backend sees it come from.
#[track_caller]
fn question(world: &mut World, n: u16) -> String {
    let client = &V4.client(n);
    let source = world.goes_by_nat(Xdp, &udp(client, WEB, b"query"), REMOTE);
    world.answers(udp(REMOTE, &source, b"answer"), WEB, client);
    source
}

pub(crate) fn cases() {
    case("nat with the default ports: 50,000 flows to one backend").holds(|| {
        const FLOWS: u16 = 50_000;
        for (protocol, frontend) in [("tcp", WEB), ("udp", &format!("{WEB}/udp"))] {
            let mut world = World::small(&[service(&[frontend], &[REMOTE])], 1 << 16);
            let mut used = BTreeSet::new();
            for n in 0..FLOWS {
                let client = format!("192.168.56.{}:{}", 60 + n / 10_000, 1024 + n % 10_000);
                let (first, reply, next) = match protocol {
                    "tcp" => (
                        tcp(&client, WEB, SYN),
                        tcp(REMOTE, WEB, SYN | ACK),
                        tcp(&client, WEB, ACK),
                    ),
                    _ => (
                        udp(&client, WEB, b"?"),
                        udp(REMOTE, WEB, b"!"),
                        udp(&client, WEB, b"?"),
                    ),
                };
                let (source, _) = endpoints(&world.run(&first));
                world.run(&reply.to(&source));
                world.run(&next);
                assert!(source.starts_with("192.168.56.101:"), "{source}");
                assert!(addr(&source).port() >= 1024, "privileged: {source}");
                assert!(used.insert(source), "flow {n}: its port is given out twice");
            }
            assert_eq!(world.verdicts()[&(Xdp, ForwardNat)], 2 * u64::from(FLOWS));
            assert_eq!(
                world.recorded(),
                (FLOWS.into(), FLOWS.into()),
                "some were displaced"
            );
        }
    });
    case("nat from an address that is for nothing else").holds(|| {
        let source = Snat::dedicated([192, 168, 56, 50].into());
        let mut world = World::with_snat(&[service(&[WEB], &[REMOTE])], source);
        assert!(connect(&mut world, 0).starts_with("192.168.56.50:"));
    });
    case("nat: no free port towards the backend").holds(|| {
        let mut world = four_ports(WEB);
        let sources: Vec<_> = (0..4).map(|n| connect(&mut world, n)).collect();
        let different: BTreeSet<_> = sources.iter().collect();
        assert_eq!(different.len(), 4, "given out twice: {sources:?}");
        world.untouched(Xdp, &V4.segment(4, SYN), PortsExhausted);
        // One that is closed by FIN gives its port back only where no other is free:
        // the backend may be in TIME_WAIT. One that is reset gives it back at once.
        world.answers(tcp(REMOTE, &sources[1], FIN | ACK), WEB, &V4.client(1));
        request(&mut world, 1, FIN | ACK);
        world.answers(tcp(REMOTE, &sources[2], RST), WEB, &V4.client(2));
        assert_eq!(connect(&mut world, 4), sources[2]);
        assert_eq!(connect(&mut world, 5), sources[1]);
        world.untouched(Xdp, &V4.segment(6, SYN), PortsExhausted);
    });
    case("nat: in a flood there are ports, and connections keep theirs").holds(|| {
        let mut world = four_ports(WEB);
        let kept = connect(&mut world, 0);
        for n in 1..40 {
            assert_ne!(request(&mut world, n, SYN), kept, "flow {n}");
        }
        assert_eq!(request(&mut world, 0, ACK), kept);
        // Who made room is forgotten: else it had its say in another's connection.
        world.send(Xdp, &V4.segment(1, ACK), RefusedReset);
        connect(&mut world, 1);
    });
    case("nat: who has been silent makes room before who has just begun").holds(|| {
        let mut world = four_ports(WEB);
        for round in 0..3 {
            // All four are taken from who had them before, and none from who has just got it.
            let clients = 4 * round..4 * (round + 1);
            let taken = clients.map(|n| request(&mut world, n, SYN));
            assert_eq!(taken.collect::<BTreeSet<_>>().len(), 4, "round {round}");
            // More than two ticks.
            thread::sleep(Duration::from_secs(4));
        }
    });
    case("nat: a question that was answered makes room, one that goes on does not").holds(|| {
        let mut world = four_ports(&format!("{WEB}/udp"));
        let kept = question(&mut world, 0);
        assert_eq!(question(&mut world, 0), kept);
        for n in 1..40 {
            assert_ne!(question(&mut world, n), kept, "flow {n}");
        }
        assert_eq!(question(&mut world, 0), kept);
    });
}
