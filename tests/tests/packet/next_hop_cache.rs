//! Next hops that are not looked up for every packet.

use std::{thread::sleep, time::Duration};

use crate::{common::node::is_at, nat_fast_path::connect, prelude::*};

/// Longer than what was looked up counts without an agent: 256 ticks of 10 ms at most.
const FORGOTTEN: Duration = Duration::from_millis(2700);

/// A neighbour moves and is told of, then moves back and is not; `goes_to` shows where packets go.
fn moves(mut world: World, neighbour: &str, mac: [u8; 6], goes_to: impl Fn(&mut World, [u8; 6])) {
    let other = [2, 0, 0, 0, 0, 0x68];
    let is_at = |mac| is_at(neighbour.parse().unwrap(), mac, "uplink");
    goes_to(&mut world, mac);
    is_at(other);
    world.datapath.forget_hops();
    goes_to(&mut world, other);
    is_at(mac);
    sleep(FORGOTTEN);
    goes_to(&mut world, mac);
}

pub(crate) fn cases() {
    case("dsr: packets follow a node whose link address changes").holds(|| {
        in_own_network(|| {
            for side in SIDES {
                let world = World::new(&[maglev(&[side.vip], &side.there[..1])]).settled();
                moves(world, "192.168.56.102", REMOTE_MAC, |world, mac| {
                    for packet in [SYN, ACK].map(|flags| side.segment(0, flags)) {
                        let out = packet.clone().link(FROM_HERE, mac);
                        world.expect(Xdp, &packet, ForwardDsr, &out);
                    }
                });
            }
        });
    });
    case("nat: replies follow a client whose link address changes").holds(|| {
        in_own_network(|| {
            let mut world = V4.world(&[REMOTE]);
            let source = connect(&mut world, 0);
            let reply = tcp(REMOTE, &source, ACK).link(REMOTE_MAC, NODE_MAC);
            moves(world, "192.168.56.1", CLIENT_MAC, |world, mac| {
                for _ in 0..2 {
                    assert_eq!(world.send(Xdp, &reply, ReplyNat)[..6], mac);
                }
            });
        });
    });
}
