//! Answers of the balancer itself: refusals where nobody serves a client, and echo replies.

use lb_model::{Service, TrafficPolicy};

use crate::prelude::*;

/// The segment that refuses one of a client.
fn reset(packet: &Packet, flags: u8, seq: u32, ack: u32) -> Packet {
    let (vip, client) = (packet.dst.to_string(), packet.src.to_string());
    let mut reset = tcp(&vip, &client, 0).segment(flags, seq, ack);
    reset.parts.tags = packet.parts.tags.clone();
    reset.link(NODE_MAC, CLIENT_MAC)
}

pub(crate) fn cases() {
    case("TCP without a backend is refused with RST (RFC 9293)").holds(|| {
        for side in SIDES {
            let mut world = side.world(&[]);
            for (flags, payload, occupied) in [
                (SYN, &b""[..], 1),
                (SYN, b"fast open", 10),
                (SYN | FIN, b"", 2),
                (0, b"null", 4),
                (FIN | PSH, b"xmas", 5),
            ] {
                let packet = side.segment(0, flags).payload(payload);
                let reset = |packet: &Packet| reset(packet, RST | ACK, 0, SEQ + occupied);
                for hook in [Xdp, TcIngress] {
                    world.expect(hook, &packet, RefusedReset, &reset(&packet));
                }
                // Options and extension headers are not the answer's, tags are.
                for packet in [
                    packet.clone().options(&[1; 40]).extended(),
                    packet.clone().tagged(&[10]),
                    packet.tagged(&[10, 20]),
                ] {
                    world.expect(Xdp, &packet, RefusedReset, &reset(&packet));
                }
            }
            for flags in [ACK, ACK | PSH, ACK | FIN, SYN | ACK] {
                let packet = side.segment(0, flags).payload(b"data");
                let reset = reset(&packet, RST, ACK_NUMBER, 0);
                world.expect(Xdp, &packet, RefusedReset, &reset);
            }
        }
    });
    case("UDP without a backend: port unreachable that quotes what it may").holds(|| {
        for (side, hook) in SIDES
            .iter()
            .flat_map(|side| [(side, Xdp), (side, TcIngress)])
        {
            let mut world = side.world(&[]);
            for length in [0, 1, 9, 1400] {
                let query = udp(&side.client(0), side.vip, &vec![7; length]);
                let mut queries = vec![
                    query.clone(),
                    query.clone().options(&[1; 4]).extended(),
                    query.clone().options(&[1; 40]),
                ];
                if hook == Xdp {
                    queries.extend([query.clone().tagged(&[10]), query.tagged(&[10, 20])]);
                }
                for query in queries {
                    let answer = query.answered_with(IcmpError::PortUnreachable);
                    world.expect(hook, &query, RefusedUnreachable, &answer);
                }
            }
        }
    });
    case("policy Local: whom only other nodes may serve is not refused here").holds(|| {
        for side in SIDES {
            let udp_vip = format!("{}/udp", side.vip);
            let services = |backends: &[&str]| {
                [side.vip, &udp_vip].map(|vip| Service {
                    external_policy: TrafficPolicy::Local,
                    ..service(&[vip], backends)
                })
            };
            let query = udp(&side.client(0), side.vip, b"query");
            let mut world = World::new(&services(&[side.remote]));
            world.untouched(Xdp, &side.segment(0, SYN), NotHere);
            world.untouched(Xdp, &query, NotHere);
            // What goes on has lost its backend, and is to know.
            world.send(Xdp, &side.segment(0, ACK), RefusedReset);
            world.change(&services(&[]));
            world.send(Xdp, &side.segment(0, SYN), RefusedReset);
            world.send(Xdp, &query, RefusedUnreachable);
        }
    });
    case("an RST is never answered, nor what comes from no single host").holds(|| {
        let v4 = [
            "224.0.0.5",
            "239.1.2.3",
            "255.255.255.255",
            "0.0.0.0",
            "127.0.0.1",
        ];
        for (side, nobody) in [(V4, &v4[..]), (V6, &["ff02::1", "::", "::1"])] {
            let mut world = side.world(&[]);
            for flags in [RST, RST | ACK] {
                world.untouched(Xdp, &side.segment(0, flags), RefusalSuppressed);
            }
            for source in nobody {
                world.untouched(Xdp, &tcp(source, side.vip, SYN), RefusalSuppressed);
                world.untouched(Xdp, &udp(source, side.vip, b"x"), RefusalSuppressed);
            }
        }
    });
    case("refusals are limited for every CPU").holds(|| {
        let mut world = V4.world(&[]);
        let packet = V4.segment(0, SYN).bytes();
        let refuse = |world: &mut World| world.run(&packet) != packet;
        // Each CPU may send ten more. Where the next second begins meanwhile, again.
        let left = 10;
        let many = left * aya::util::nr_cpus().unwrap() as u32 + 1;
        let mut refused = 0;
        let limited = (0..10).find_map(|_| {
            refused += u32::from(refuse(&mut world));
            world.datapath.leave_refusals(left);
            let sent = (0..many).filter(|_| refuse(&mut world)).count() as u32;
            refused += sent;
            assert!(sent >= left, "{sent} of {left} were sent");
            (sent < many).then(|| many - sent)
        });
        let limited = limited.expect("a limit");
        let verdicts = world.verdicts();
        assert_eq!(verdicts[&(Xdp, RefusalLimited)], u64::from(limited));
        assert_eq!(verdicts[&(Xdp, RefusedReset)], u64::from(refused));
        crate::SEEN.lock().unwrap().insert(RefusalLimited);
    });
    case("round robin does not know whose segment this is: RST").holds(|| {
        let stray = V4.segment(0, ACK);
        let reset = reset(&stray, RST, ACK_NUMBER, 0);
        V4.world(&[POD]).expect(Xdp, &stray, RefusedReset, &reset);
    });
    case("pings are answered by a VIP with backends, and else dropped").holds(|| {
        for (side, nobody) in [(V4, "224.0.0.5"), (V6, "ff02::1")] {
            let (client, vip) = (&side.client(0)[..], side.vip);
            let mut world = side.world(&side.pods);
            for tags in [&[][..], &[10], &[10, 20]] {
                let ping = ping(client, vip).tagged(tags);
                let pong = ping.echo();
                world.expect(Xdp, &ping, EchoReply, &pong);
                if tags.is_empty() {
                    world.expect(TcIngress, &ping, EchoReply, &pong);
                }
            }
            world.untouched(Xdp, &ping(nobody, vip), RefusalSuppressed);
            world.change(&[service(&[vip], &[])]);
            world.untouched(Xdp, &ping(client, vip), VipEcho);
        }
    });
}
