//! Claimed addresses: ARP (RFC 826) and neighbour discovery (RFC 4861).

use std::{collections::BTreeSet, net::IpAddr, thread::sleep, time::Duration};

use lb_node::{announce::Claims, datapath::Lease};
use naru_tests::wire::ArpFrame;

use crate::{
    common::{frame::Piece, node::find, wire::octets},
    prelude::*,
};

const VIP: [u8; 4] = [192, 168, 56, 11];
const VIP6: &str = "fd00::11";
const CLIENT6: &str = "fd00::1";
const GROUP: &str = "ff02::1:ff00:11";
const GROUP_MAC: [u8; 6] = [0x33, 0x33, 0xff, 0, 0, 0x11];
const ALL: [u8; 6] = [0xff; 6];
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x99];
const MINUTE: Duration = Duration::from_secs(60);

/// The client's question for the address, to all.
fn question() -> ArpFrame {
    ArpFrame {
        to: ALL,
        from: CLIENT_MAC,
        operation: 1,
        sender: CLIENT_MAC,
        sender_ip: [192, 168, 56, 1],
        target: [0; 6],
        target_ip: VIP,
    }
}

/// The answer to such a question of the node's interface with this address.
fn answer(asked: &ArpFrame, mac: [u8; 6]) -> Vec<u8> {
    let answer = ArpFrame {
        to: CLIENT_MAC,
        from: mac,
        operation: 2,
        sender: mac,
        sender_ip: VIP,
        target: CLIENT_MAC,
        target_ip: asked.sender_ip,
    };
    answer.bytes()
}

/// A neighbour solicitation, by what may be wrong with it.
#[derive(Clone)]
struct Solicitation {
    to: [u8; 6],
    src: &'static str,
    dst: &'static str,
    hops: u8,
    kind: u8,
    code: u8,
    target: &'static str,
    options: Vec<u8>,
}

/// The client's solicitation for the address, to its group.
fn solicitation() -> Solicitation {
    Solicitation {
        to: GROUP_MAC,
        src: CLIENT6,
        dst: GROUP,
        hops: 255,
        kind: 135,
        code: 0,
        target: VIP6,
        options: link(CLIENT_MAC),
    }
}

impl Solicitation {
    fn packet(&self) -> Packet {
        let body = [octets(addr(self.target).ip()), self.options.clone()].concat();
        let message = icmp(self.src, self.dst, (self.kind, self.code, 0), &body);
        message.ttl(self.hops).link(CLIENT_MAC, self.to)
    }
}

/// A source link-address option.
fn link(mac: [u8; 6]) -> Vec<u8> {
    [&[1, 1], &mac[..]].concat()
}

/// The node's answer, with these flags.
fn advertisement(to: [u8; 6], dst: &str, flags: u32) -> Packet {
    let body = [&octets(addr(VIP6).ip())[..], &[2, 1], &NODE_MAC].concat();
    let message = icmp(VIP6, dst, (136, 0, flags << 24), &body);
    message.ttl(255).link(NODE_MAC, to)
}

fn claims(names: &[&str]) -> Claims {
    let on: BTreeSet<u32> = names.iter().map(|name| interface(name)).collect();
    Claims::from([(VIP.into(), on.clone()), (addr(VIP6).ip(), on)])
}

/// A world that claims both addresses on the uplink, and the lease on that.
fn claiming() -> (World, Lease) {
    let mut world = World::new(&SIDES.map(|side| service(&[side.vip], &side.pods)));
    world.datapath.set_claims(&claims(&["uplink"])).unwrap();
    let lease = world.datapath.lease().unwrap();
    lease.renew(MINUTE).unwrap();
    (world, lease)
}

/// Questions and answers for an address on the uplink, of IPv4 and of IPv6.
fn counts(world: &World) -> [(u64, u64); 2] {
    let counts = world.datapath.claim_counts().unwrap();
    [IpAddr::from(VIP), addr(VIP6).ip()].map(|vip| {
        let count = counts[&(vip, interface("uplink"))];
        (count.requests, count.responses)
    })
}

pub(crate) fn cases() {
    case("ARP: a request for a claimed address is answered, to the asker alone").holds(|| {
        let (mut world, _lease) = claiming();
        let mut own = question();
        own.to = NODE_MAC;
        let mut probe = question();
        probe.sender_ip = [0; 4];
        for asked in [question(), own, probe] {
            for pad in [vec![], vec![0x5a; 18]] {
                let frame = [asked.bytes(), pad.clone()].concat();
                let out = [answer(&asked, NODE_MAC), pad].concat();
                world.expect(Xdp, &frame, ArpAnswered, &out);
            }
        }
        assert_eq!(counts(&world), [(6, 6), (0, 0)]);
    });
    case("ARP: what is no question for a claimed address is the stack's").holds(|| {
        let (mut world, _lease) = claiming();
        type Spoil = fn(&mut ArpFrame);
        let cases: [(&str, Spoil); 8] = [
            ("a reply", |it| it.operation = 2),
            ("another address", |it| it.target_ip = [192, 168, 56, 12]),
            ("an announcement", |it| it.sender_ip = VIP),
            ("to another station", |it| it.to = OTHER_MAC),
            ("to a group", |it| it.to = [1, 0, 0x5e, 0, 0, 1]),
            ("by a group", |it| it.sender = ALL),
            ("by nobody", |it| it.sender = [0; 6]),
            ("by this interface", |it| it.sender = NODE_MAC),
        ];
        for (what, spoil) in cases {
            let mut frame = question();
            spoil(&mut frame);
            world.leaves(what, &frame.bytes(), NotIp);
        }
        let whole = question().bytes();
        for (what, at, byte) in [
            ("not ARP", 13, 0x07),
            ("not Ethernet", 15, 6),
            ("not IPv4", 16, 0x86),
            ("a wrong length of hardware addresses", 18, 8),
            ("a wrong length of protocol addresses", 19, 16),
        ] {
            let mut frame = whole.clone();
            frame[at] = byte;
            world.leaves(what, &frame, NotIp);
        }
        for cut in 14..42 {
            world.leaves("cut", &whole[..cut].to_vec(), NotIp);
        }
        let tagged = [&whole[..12], &[0x81, 0x00, 0, 10], &whole[12..]].concat();
        world.leaves("tagged", &tagged, NotIp);
        for hook in [TcIngress, TcEgress] {
            world.untouched(hook, &whole, NotIp);
        }
        assert_eq!(counts(&world)[0], (0, 0));
    });
    case("NDP: a solicitation for a claimed address gets an advertisement").holds(|| {
        let (mut world, _lease) = claiming();
        let nonce = [&[14, 1, 1, 2, 3, 4, 5, 6][..], &link(CLIENT_MAC)].concat();
        let long = [&nonce[..], &[14, 2][..], &[7; 14]].concat();
        for (dst, to) in [(GROUP, GROUP_MAC), (GROUP, NODE_MAC), (VIP6, NODE_MAC)] {
            for options in [&link(CLIENT_MAC), &nonce, &long] {
                let options = options.clone();
                let asked = Solicitation {
                    dst,
                    to,
                    options,
                    ..solicitation()
                };
                let mut asked = asked.packet();
                let out = advertisement(CLIENT_MAC, CLIENT6, 0x40);
                world.expect(Xdp, &asked, NdpAnswered, &out);
                asked.parts.padding = 9;
                world.expect(Xdp, &asked, NdpAnswered, &out);
            }
        }
        // The answer goes where the option says, not where the frame came from.
        let mut asked = solicitation();
        asked.options = link(OTHER_MAC);
        let out = advertisement(OTHER_MAC, CLIENT6, 0x40);
        world.expect(Xdp, &asked.packet(), NdpAnswered, &out);
        assert_eq!(counts(&world)[1], (19, 19));
    });
    case("NDP: who checks whether an address is free learns with all that it is not").holds(|| {
        let (mut world, _lease) = claiming();
        let mut probe = solicitation();
        probe.src = "::";
        world.leaves("with a link address", &probe.packet(), NotOurs);
        for options in [vec![14, 1, 1, 2, 3, 4, 5, 6], vec![]] {
            probe.options = options;
            let out = advertisement([0x33, 0x33, 0, 0, 0, 1], "ff02::1", 0x20);
            world.expect(Xdp, &probe.packet(), NdpAnswered, &out);
        }
        (probe.dst, probe.to) = (VIP6, NODE_MAC);
        world.leaves("not for the group", &probe.packet(), NotOurs);
    });
    case("NDP: what is no valid solicitation for a claimed address is the stack's").holds(|| {
        let (mut world, _lease) = claiming();
        type Spoil = fn(&mut Solicitation);
        let cases: [(&str, Spoil); 21] = [
            ("through a router", |it| it.hops = 254),
            ("another code", |it| it.code = 1),
            ("an advertisement", |it| it.kind = 136),
            ("a router's solicitation", |it| it.kind = 133),
            ("without a link address", |it| it.options = vec![]),
            ("of a length of zero", |it| it.options[1] = 0),
            ("an option beyond the end", |it| it.options[1] = 2),
            ("an option of another kind", |it| it.options[0] = 2),
            ("more options than are read", |it| {
                it.options = link(CLIENT_MAC).repeat(5);
            }),
            ("half an option", |it| it.options.extend([14, 1, 0, 0])),
            ("by a group", |it| it.options = link(ALL)),
            ("by nobody", |it| it.options = link([0; 6])),
            ("by this interface", |it| it.options = link(NODE_MAC)),
            ("from a multicast address", |it| it.src = "ff02::1"),
            ("from the address itself", |it| it.src = VIP6),
            ("for another address", |it| it.target = CLIENT6),
            ("for the group of another", |it| {
                it.dst = "ff02::1:ff00:12";
                it.to[5] = 0x12;
            }),
            ("for a group", |it| it.target = GROUP),
            ("for an IPv4 address", |it| {
                it.target = "::ffff:192.168.56.11";
                it.dst = "ff02::1:ffa8:380b";
                it.to = NODE_MAC;
            }),
            ("to another station", |it| it.to = OTHER_MAC),
            ("to all stations", |it| it.to = ALL),
        ];
        for (what, spoil) in cases {
            let mut asked = solicitation();
            spoil(&mut asked);
            world.leaves(what, &asked.packet(), NotOurs);
        }
        let whole = solicitation().packet();
        let bytes = whole.bytes();
        for cut in 14 + 40..bytes.len() {
            world.leaves("cut", &bytes[..cut].to_vec(), BadLength);
        }
        let mut wrong = bytes.clone();
        wrong[57] ^= 1;
        world.leaves("a wrong checksum", &wrong, NotOurs);
        let short = whole.clone().payload(&octets(addr(VIP6).ip())[..8]);
        world.leaves("short", &short, NotOurs);
        world.leaves("tagged", &whole.clone().tagged(&[10]), NotOurs);
        let mut extended = whole.clone();
        extended.parts.extensions = vec![(60, 8)];
        world.leaves("with options", &extended, NotOurs);
        let mut fragment = whole.clone();
        let (id, offset, more) = (9, 0, false);
        fragment.parts.fragment = Some(Piece { id, offset, more });
        world.leaves("in one fragment", &fragment, NotOurs);
        for hook in [TcIngress, TcEgress] {
            world.untouched(hook, &whole, NotOurs);
        }
        assert_eq!(counts(&world)[1], (0, 0));
    });
    case("nothing is answered without a lease that is in force").holds(|| {
        let (mut world, lease) = claiming();
        let expired = |world: &mut World| {
            world.untouched(Xdp, &question().bytes(), ClaimExpired);
            world.untouched(Xdp, &solicitation().packet(), ClaimExpired);
        };
        lease.end();
        expired(&mut world);
        assert_eq!(lease.remaining().unwrap(), Duration::ZERO);
        lease.renew(MINUTE).unwrap();
        assert!(lease.remaining().unwrap() > MINUTE / 2);
        let out = answer(&question(), NODE_MAC);
        world.expect(Xdp, &question().bytes(), ArpAnswered, &out);
        // A shorter one takes the place of a longer one.
        lease.renew(Duration::from_millis(50)).unwrap();
        sleep(Duration::from_millis(60));
        expired(&mut world);
        assert_eq!(counts(&world), [(3, 1), (2, 0)]);
    });
    case("a claim holds on its interface, until it is released, and over a restart").holds(|| {
        let (mut world, _lease) = claiming();
        let frame = question().bytes();
        let asked = |world: &mut World, on: &str| {
            world.ingress = interface(on);
            let out = answer(&question(), find(on).mac);
            world.expect(Xdp, &question().bytes(), ArpAnswered, &out);
        };
        asked(&mut world, "uplink");
        world.ingress = interface("east");
        world.leaves("elsewhere", &frame, NotIp);

        let mut world = world.reopen();
        assert_eq!(world.datapath.claims(), claims(&["uplink"]));
        asked(&mut world, "uplink");
        let both = claims(&["uplink", "east"]);
        world.datapath.set_claims(&both).unwrap();
        assert_eq!(counts(&world)[0], (2, 2), "what stays keeps its counts");
        asked(&mut world, "east");
        world.datapath.set_claims(&claims(&["uplink"])).unwrap();
        world.leaves("released there", &frame, NotIp);
        world.ingress = interface("uplink");
        world.datapath.set_claims(&Claims::new()).unwrap();
        world.leaves("released", &frame, NotIp);
        world.leaves("released", &solicitation().packet(), NotOurs);
        assert_eq!(world.datapath.claims(), Claims::new());
        assert!(world.datapath.claim_counts().unwrap().is_empty());
    });
    case("a claim on an interface that the program does not know is the stack's").holds(|| {
        let (mut world, _lease) = claiming();
        world.datapath.set_claims(&claims(&["side"])).unwrap();
        world.ingress = interface("side");
        world.leaves("ARP", &question().bytes(), NotIp);
        world.leaves("NDP", &solicitation().packet(), NotOurs);
    });
}
