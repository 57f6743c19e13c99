//! ICMP errors about flows, recorded or not. The sender of the packet finds in the error what it
//! has sent.

use IcmpError::{HostUnreachable, TimeExceeded};

use crate::prelude::*;

const ERRORS: [IcmpError; 3] = [IcmpError::TooBig(1280), HostUnreachable, TimeExceeded];

/// A client's packets of both protocols.
fn requests(side: &Side) -> [Packet; 2] {
    let query = udp(&side.client(0), side.vip, b"query of some length");
    [side.segment(0, SYN), query]
}

/// Packets of a client, and whether their flows are to have records.
fn recorded_or_not(side: &Side) -> [(bool, Packet); 3] {
    let [request, query] = requests(side);
    [(true, request.clone()), (true, query), (false, request)]
}

/// A router's error about what `from` sent to flow `n`'s client, as it goes to that one.
pub(crate) fn about_reply(side: &Side, n: u16, from: &str) -> Packet {
    let client = &side.client(n);
    let sent = tcp(from, client, ACK).payload(&[7; 60]);
    icmp_error(client, from, IcmpError::TooBig(1280), &sent.quote())
}

/// A node whose connections by the VIP go without records.
fn settled(side: &Side, backend: &str) -> World {
    World::new(&side.maglev(&[backend])).settled()
}

pub(crate) fn cases() {
    case("an error about a reply reaches the pod here, quoting what the pod sent").holds(|| {
        for side in SIDES {
            let (vip, pod, router) = (side.vip, side.pods[0], &side.client(0)[..]);
            for (recorded, request) in recorded_or_not(&side) {
                let mut world = match recorded {
                    true => side.world(&[pod]),
                    false => settled(&side, pod),
                };
                world.delivers(&request, pod);
                let sent = request.clone().from(pod).to(router).payload(&[7; 40]);
                let seen = sent.clone().from(vip);
                // As much as a router quotes at least, and more.
                for (kind, length) in ERRORS.iter().flat_map(|it| [(*it, 8), (*it, 28)]) {
                    let length = length + if vip.starts_with('[') { 40 } else { 20 };
                    let frame = icmp_error(router, vip, kind, &seen.quote()[..length]);
                    let out = icmp_error(router, pod, kind, &sent.quote()[..length]);
                    for hook in [Xdp, TcIngress] {
                        world.expect(hook, &frame, ErrorLocal, &out);
                    }
                }
            }
        }
    });
    case("an error about a reply reaches the backend elsewhere").holds(|| {
        for side in SIDES {
            let (vip, remote, router) = (side.vip, side.remote, &side.client(0)[..]);
            let mut world = side.world(&[remote]);
            for request in requests(&side) {
                let source = &world.goes_by_nat(Xdp, &request, remote);
                let sent = request.clone().from(remote).to(source).quote();
                let seen = request.from(vip).to(router).quote();
                let frame = icmp_error(router, vip, IcmpError::TooBig(1280), &seen);
                let out = icmp_error(source, remote, IcmpError::TooBig(1280), &sent);
                world.expect(Xdp, &frame, ErrorNat, &out.sent_on(REMOTE_MAC));
            }
        }
    });
    case("an error about a packet to a backend elsewhere reaches the client").holds(|| {
        for side in SIDES {
            let (remote, client) = (side.remote, &side.client(0));
            let mut world = side.world(&[remote]);
            for request in requests(&side) {
                let source = &world.goes_by_nat(Xdp, &request, remote);
                let forwarded = request.clone().from(source).to(remote).quote();
                for kind in ERRORS {
                    let frame = icmp_error(remote, source, kind, &forwarded);
                    let out = icmp_error(side.vip, client, kind, &request.quote());
                    let frame = frame.link(REMOTE_MAC, NODE_MAC);
                    world.expect(Xdp, &frame, ErrorReply, &out.sent_on(CLIENT_MAC));
                }
            }
        }
    });
    case("an error that a pod here or this node makes leaves as the VIP's").holds(|| {
        for side in SIDES {
            let (pod, client) = (side.pods[0], &side.client(0));
            for (recorded, request) in recorded_or_not(&side) {
                let mut world = match recorded {
                    true => side.world(&[pod]),
                    false => settled(&side, pod),
                };
                world.delivers(&request, pod);
                let delivered = request.clone().to(pod).quote();
                for source in [pod, side.bridge] {
                    let frame = icmp_error(source, client, HostUnreachable, &delivered);
                    let out = icmp_error(side.vip, client, HostUnreachable, &request.quote());
                    world.expect(TcEgress, &frame, ErrorReply, &out);
                }
            }
            // One about a connection to the pod's own address is left alone.
            let (mut world, direct) = (settled(&side, pod), tcp(client, pod, SYN));
            world.untouched(Xdp, &direct, NotOurs);
            let frame = icmp_error(side.bridge, client, HostUnreachable, &direct.quote());
            world.untouched(TcEgress, &frame, NotOurs);
        }
    });
    case("errors about no flow are dropped at a VIP and pass at the host").holds(|| {
        // Flows by a further frontend are recorded, so there is none without a record.
        let mut world = World::new(&[maglev(&[WEB, V4.second], &[POD])]).settled();
        world.untouched(Xdp, &about_reply(&V4, 0, "192.168.56.101:61500"), NotOurs);
        let error = about_reply(&V4, 0, V4.second);
        world.untouched(Xdp, &error, VipError);
        let (_, seen) = world.delivers_from_another_port(&V4.segment(0, SYN).to(V4.second));
        let sent = tcp(POD, &seen, ACK).payload(&[7; 60]).quote();
        let out = icmp_error(CLIENT, POD, IcmpError::TooBig(1280), &sent);
        world.expect(Xdp, &error, ErrorLocal, &out);
    });
    case("an error about an unrecorded reply goes to the slot's previous pod").holds(|| {
        for side in SIDES {
            let [a, b, _] = side.pods;
            let mut world = settled(&side, a);
            world.change(&side.maglev(&[&format!("{a}!"), b]));
            let error = |n| about_reply(&side, n, side.vip);
            world.expect(Xdp, &error(0), ErrorLocal, &about_reply(&side, 0, a));
            world.delivers(&side.segment(1, SYN), b);
            world.expect(Xdp, &error(1), ErrorLocal, &about_reply(&side, 1, b));
        }
    });
    case("an error about an unrecorded reply is handed over once").holds(|| {
        for side in SIDES {
            let mut world = settled(&side, side.there[0]);
            let error = about_reply(&side, 0, side.vip);
            let out = error.clone().link(FROM_HERE, REMOTE_MAC);
            world.expect(Xdp, &error, ErrorDsr, &out);
            world.untouched(Xdp, &handed(error.clone()), NotHere);
            // What a peer hands over is about a pod here.
            let pod = side.pods[0];
            let out = handed(about_reply(&side, 0, pod));
            settled(&side, pod).expect(Xdp, &handed(error), ErrorLocal, &out);
        }
    });
    case("a packet above the backend's MTU is answered as a router would").holds(|| {
        for side in SIDES {
            let mut world = side.world(&[side.narrow]);
            let big = side.segment(0, SYN).payload(&[7; 1400]);
            // To XDP it might be several packets put together; TC knows.
            world.untouched(Xdp, &big, LeftToTc);
            let out = big.answered_with(IcmpError::TooBig(1280));
            world.expect(TcIngress, &big, TooBig, &out);
            let fits = side.segment(0, SYN).payload(&[7; 1280 - 60]);
            world.send_as(Xdp, &fits, ForwardNat, Act::SentOn);
        }
        let mut world = V4.world(&[V4.narrow]);
        // Also while so many are refused that no more may be, in one and the same second.
        let stray = tcp("192.168.56.8:40000", WEB, ACK).bytes();
        let is_limited = |world: &mut World| world.run(&stray) == stray;
        let big = V4.segment(0, SYN).payload(&[7; 1400]);
        let told_meanwhile = (0..10).any(|_| {
            is_limited(&mut world);
            world.datapath.leave_refusals(0);
            let before = is_limited(&mut world);
            world.send(TcIngress, &big, TooBig);
            before && is_limited(&mut world)
        });
        assert!(told_meanwhile, "refusals go on");
        let cut = udp(CLIENT, WEB, &[7; 1400]).may_be_cut();
        world.untouched(TcIngress, &cut, Uncut);
    });
}
