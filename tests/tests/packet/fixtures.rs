//! Addresses that the cases use, the same for IPv4 and IPv6, and services at them.

use lb_common::{Algorithm, Mode};
use lb_model::Service;

use crate::{
    frames::{ACK, FIN, Frame as _, NODE_MAC, PSH, Packet, SYN, endpoints, tcp},
    test_node::{World, service},
};

pub(crate) const CLIENT: &str = "192.168.56.1:40000";
pub(crate) const WEB: &str = "192.168.56.11:80";
pub(crate) const PODS: [&str; 5] = [
    "10.244.1.2:3000",
    "10.244.1.3:3000",
    "10.244.1.4:3000",
    "10.244.1.5:3000",
    "10.244.1.6:3000",
];
pub(crate) const POD: &str = PODS[0];
/// On nuc02.
pub(crate) const REMOTE: &str = "192.168.56.102:3000";

/// Flows of a case: enough to fall on slots of every backend.
pub(crate) const FLOWS: u16 = 24;
/// The sender's address of what this node hands over, and of what nuc02 does: IEEE 802's bit for
/// locally administered addresses is set.
pub(crate) const FROM_HERE: [u8; 6] = [0x6e, 0x61, 0x72, 0, 0, 0x65];
pub(crate) const FROM_PEER: [u8; 6] = [0x6e, 0x61, 0x72, 0, 0, 0x66];

/// The addresses of one family.
pub(crate) struct Side {
    client: &'static str,
    pub(crate) vip: &'static str,
    /// A frontend for SCTP, with the port of its backends.
    pub(crate) sctp: &'static str,
    /// A further frontend.
    pub(crate) second: &'static str,
    /// One at another address.
    pub(crate) third: &'static str,
    /// Here.
    pub(crate) pods: [&'static str; 3],
    /// This node, to them.
    pub(crate) bridge: &'static str,
    /// On nuc02, which `remote` is itself.
    pub(crate) there: [&'static str; 2],
    pub(crate) remote: &'static str,
    /// This node, to that.
    pub(crate) own: &'static str,
    /// Behind an interface of MTU 1,280.
    pub(crate) narrow: &'static str,
}

pub(crate) const V4: Side = Side {
    client: "192.168.56.1",
    vip: WEB,
    sctp: "192.168.56.11:3000",
    second: "192.168.56.11:8080",
    third: "192.168.56.12:80",
    pods: [PODS[0], PODS[1], PODS[2]],
    bridge: "10.244.1.1",
    there: ["10.244.2.2:3000", "10.244.2.3:3000"],
    remote: REMOTE,
    own: "192.168.56.101",
    narrow: "10.5.0.9:80",
};

pub(crate) const V6: Side = Side {
    client: "[fd00::1]",
    vip: "[fd00::11]:80",
    sctp: "[fd00::11]:3000",
    second: "[fd00::11]:8080",
    third: "[fd00::12]:80",
    pods: ["[fd00:1::2]:3000", "[fd00:1::3]:3000", "[fd00:1::4]:3000"],
    bridge: "fd00:1::101",
    there: ["[fd00:2::2]:3000", "[fd00:2::3]:3000"],
    remote: "[fd00::66]:3000",
    own: "[fd00::165]",
    narrow: "[fd00:5::9]:80",
};

pub(crate) const SIDES: [Side; 2] = [V4, V6];

impl Side {
    pub(crate) fn client(&self, n: u16) -> String {
        format!("{}:{}", self.client, 40_000 + n)
    }

    /// A node that serves TCP and UDP at the VIP by these backends, in turn.
    pub(crate) fn world(&self, backends: &[&str]) -> World {
        World::new(&self.services(backends))
    }

    pub(crate) fn services(&self, backends: &[&str]) -> [Service; 2] {
        let udp = format!("{}/udp", self.vip);
        [self.vip, &udp].map(|vip| service(&[vip], backends))
    }

    /// A Maglev service at the VIP.
    pub(crate) fn maglev(&self, backends: &[&str]) -> [Service; 1] {
        [maglev(&[self.vip], backends)]
    }

    /// A segment of flow `n` to the VIP.
    pub(crate) fn segment(&self, n: u16, flags: u8) -> Packet {
        tcp(&self.client(n), self.vip, flags)
    }
}

/// A Maglev service in mode `dsr`.
pub(crate) fn maglev(frontends: &[&str], backends: &[&str]) -> Service {
    dsr(Service {
        algorithm: Algorithm::Maglev,
        maglev_slots: 1021,
        ..service(frontends, backends)
    })
}

/// The same service in mode `dsr`, with pods here and on nuc02.
pub(crate) fn dsr(mut service: Service) -> Service {
    service.elsewhere = Mode::Dsr;
    for (addr, endpoint) in &mut service.endpoints {
        let addr = addr.to_string();
        let here = addr.starts_with("10.244.1.") || addr.starts_with("[fd00:1:");
        endpoint.node = Some(if here { "nuc01" } else { "nuc02" }.to_owned());
    }
    service
}

/// Where a segment of every flow goes to.
#[track_caller]
pub(crate) fn all(world: &mut World, side: &Side, flags: u8) -> Vec<String> {
    let served = |n| world.served(&side.segment(n, flags));
    (0..FLOWS).map(served).collect()
}

/// Checks that what a pod sends to a client leaves as this frontend's.
#[track_caller]
pub(crate) fn restored(world: &mut World, pod: &str, client: &str, frontend: &str) {
    for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
        world.restores(&tcp(pod, client, flags).payload(b"HTTP/1.1 200"), frontend);
    }
}

/// The same packet as nuc02 hands it over.
pub(crate) fn handed(packet: Packet) -> Packet {
    packet.link(FROM_PEER, NODE_MAC)
}

/// Checks that a flow goes on, or begins, from another port than its client's, and that the replies to
/// that reach the client from where it sent the packet to. Gives the pod and the source that it sees.
#[track_caller]
pub(crate) fn by_another_port(world: &mut World, packet: &Packet) -> (String, String) {
    let (pod, seen) = world.delivers_from_another_port(packet);
    let (client, frontend) = endpoints(&packet.bytes());
    for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
        let reply = tcp(&pod, &seen, flags).payload(b"HTTP/1.1 200");
        world.restores_to(&reply, &frontend, &client);
    }
    (pod, seen)
}
