//! Packets that are left to the stack or dropped, each untouched.

use crate::{common::node::find, prelude::*};

pub(crate) fn cases() {
    case("what is for no service passes at the host and is dropped at a VIP").holds(|| {
        let mut web = service(&[WEB], &[POD]);
        web.cluster = ["10.96.0.1:80", "[fd00:96::1]:80"].map(frontend).into();
        let to = |dst| tcp(CLIENT, dst, SYN);
        let to_station = |mac| to(WEB).link(CLIENT_MAC, mac);
        let mut gre = to(WEB).bytes();
        gre[23] = 47;
        let mut world = World::new(&[web]);
        let frames: &[(&str, &dyn Frame, Verdict)] = &[
            ("the host", &to("192.168.56.101:22"), NotOurs),
            ("a pod", &udp(CLIENT, "10.244.1.2:53", b"x"), NotOurs),
            // These are for sockets alone.
            ("a cluster IP", &to("10.96.0.1:80"), NotOurs),
            ("another port of it", &to("10.96.0.1:81"), NotOurs),
            ("IPv6", &V6.segment(0, SYN).to("[fd00:96::1]:80"), NotOurs),
            ("a ping of it", &ping(CLIENT, "10.96.0.1"), NotOurs),
            ("a station", &to_station([2, 0, 0, 0, 0, 0x77]), OtherHost),
            ("all stations", &to_station([0xff; 6]), OtherHost),
            ("too many tags", &to(WEB).tagged(&[1, 2, 3]), Unparsed),
            ("another port", &to("192.168.56.11:81"), VipPort),
            ("UDP", &udp(CLIENT, WEB, b"x"), VipPort),
            ("GRE", &gre, VipProtocol),
        ];
        for (what, frame, verdict) in frames {
            world.leaves(what, *frame, *verdict);
        }
    });
    case("a VIP of the host itself: only the services' ports are taken").holds(|| {
        let host = "192.168.56.101:80";
        let mut world = World::new(&[service(&[host], &[POD])]);
        world.untouched(Xdp, &tcp(CLIENT, "192.168.56.101:22", SYN), HostPort);
        world.untouched(Xdp, &udp(CLIENT, host, b"x"), HostPort);
        world.untouched(Xdp, &ping(CLIENT, host), HostPort);
        world.delivers(&tcp(CLIENT, host, SYN), POD);
    });
    case("frames that end within their headers pass, whatever they claim").holds(|| {
        // The kernel takes no test frame below the length of an Ethernet header.
        for (side, network, headers) in [(V4, 34, 54), (V6, 54, 74)] {
            let (mut world, frame) = (side.world(&side.pods), side.segment(0, SYN).bytes());
            for len in 14..headers {
                let verdict = if len < network { Truncated } else { BadLength };
                world.untouched(Xdp, &frame[..len].to_vec(), verdict);
            }
        }
        let mut world = V4.world(&[POD]);
        for (what, at, value, verdict) in [
            ("version 6 in an IPv4 header", 14, 0x65, BadHeader),
            ("a header of 16 bytes", 14, 0x44, BadHeader),
            ("options beyond the end", 14, 0x4f, BadLength),
            ("a total length below the header's", 17, 19, BadLength),
            ("a total length beyond the frame", 17, 41, BadLength),
        ] {
            world.leaves(what, &changed(&V4.segment(0, SYN), at, value), verdict);
        }
    });
    case("lengths that contradict each other are dropped at a VIP, each counted").holds(|| {
        let segment = V4.segment(0, SYN).payload(b"four");
        let datagram = udp(CLIENT, WEB, b"four");
        let mut world = V4.world(&[POD]);
        for (what, packet, at, value, verdict) in [
            ("a TCP header of 16 bytes", &segment, 46, 0x40, BadTcp),
            ("a TCP header beyond the end", &segment, 46, 0x70, BadTcp),
            ("an end within the TCP header", &segment, 17, 39, Short),
            ("a UDP length below its header's", &datagram, 39, 7, BadUdp),
            ("a UDP length beyond the end", &datagram, 39, 13, BadUdp),
            ("an end within the UDP header", &datagram, 17, 27, Short),
        ] {
            world.leaves(what, &changed(packet, at, value), verdict);
            let host = packet.clone().to("192.168.56.101:80");
            world.leaves("for the host", &changed(&host, at, value), NotOurs);
        }
    });
    case("TTL at its end: the stack answers, and no turn is taken").holds(|| {
        let mut world = V4.world(&[POD, REMOTE]);
        for ttl in [0, 1] {
            world.untouched(Xdp, &V4.segment(0, SYN).ttl(ttl), TtlExpired);
        }
        world.delivers(&V4.segment(0, SYN).ttl(2), POD);
    });
    case("a backend that no packet can be sent to").holds(|| {
        for (backend, ingress, verdict) in [
            ("203.0.113.9:80", "uplink", NoRoute),
            // Naru is not attached to that interface.
            ("10.9.0.9:80", "uplink", NoDevice),
            (REMOTE, "still", ForwardingOff),
        ] {
            let mut world = V4.world(&[backend]);
            world.ingress = interface(ingress);
            let mac = find(ingress).mac;
            world.untouched(Xdp, &V4.segment(0, SYN).link(CLIENT_MAC, mac), verdict);
        }
    });
}

/// A frame with another byte.
fn changed(packet: &Packet, at: usize, value: u8) -> Vec<u8> {
    let mut frame = packet.bytes();
    frame[at] = value;
    frame
}
