//! The packet that a trace follows, and the values that rules load from it. Performs no I/O.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use lb_common::Protocol;

/// The source port of an unknown client. No client has a privileged port, for which firewalls have exceptions.
pub const EPHEMERAL_PORT: u16 = 49_152;

/// The parts of a packet's path through netfilter, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterStage {
    /// The ingress hook, and PREROUTING before the nat table.
    BeforeDnat,
    /// The rest of PREROUTING.
    AfterDnat,
    /// INPUT.
    Input,
    /// FORWARD.
    Forward,
    /// OUTPUT.
    Output,
    /// POSTROUTING.
    Postrouting,
}

impl FilterStage {
    /// Returns the hook, as in `enum nf_inet_hooks`, and the priority behind all chains of this stage. The highest
    /// priority is that at which conntrack confirms an entry.
    pub const fn locate_end(self) -> (u32, i32) {
        const LAST: i32 = i32::MAX - 1;
        match self {
            Self::BeforeDnat => (0, -101),
            Self::AfterDnat => (0, LAST),
            Self::Input => (1, LAST),
            Self::Forward => (2, LAST),
            Self::Output => (3, LAST),
            Self::Postrouting => (4, LAST),
        }
    }
}

/// A network interface, which rules name in either way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// The interface index.
    pub index: u32,
    /// The interface name.
    pub name: String,
}

/// The place of a packet in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    /// The SYN, or the first datagram.
    First,
    /// The server's answer to that.
    Reply,
    /// The client's data after the handshake.
    Data,
}

/// A packet from any of a network's addresses, with its way through the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedPacket {
    /// `None` if the host sends the packet.
    pub ingress: Option<Interface>,
    /// `None` if the packet is for the host.
    pub egress: Option<Interface>,
    /// The possible source addresses.
    pub sources: IpNet,
    /// The source port.
    pub source_port: u16,
    /// The destination with which the packet reaches netfilter.
    pub destination: SocketAddr,
    /// The destination that the nat table gives the packet, as kube-proxy's rules do.
    pub dnat_to: Option<SocketAddr>,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The packet's place in its connection.
    pub kind: PacketKind,
}

/// A [`TracedPacket`] as the rules of one stage see it.
#[derive(Clone, Copy)]
pub(super) struct PacketView<'a> {
    pub(super) packet: &'a TracedPacket,
    pub(super) sources: IpNet,
    pub(super) destination: SocketAddr,
    pub(super) stage: FilterStage,
    pub(super) mark: Mark,
    pub(super) is_tracked: bool,
}

/// A packet's fwmark, without the bits that an earlier rule may have set. Those are clear in `value`.
#[derive(Clone, Copy, Default)]
pub(super) struct Mark {
    pub(super) value: u32,
    pub(super) unknown_bits: u32,
}

impl Mark {
    pub(super) const UNKNOWN: Self = Self {
        value: 0,
        unknown_bits: u32::MAX,
    };
}

/// The default mark with which kube-proxy has a packet masqueraded, and accepts it in FORWARD.
pub(super) const MASQUERADE_MARK: u16 = 0x4000;

/// The bytes of a register, once with all unknown bits cleared and once with them set.
pub(super) type Operand = [Vec<u8>; 2];

impl TracedPacket {
    /// Returns the packet as it is in `stage`, or `None` if it does not pass that.
    pub(super) fn view_in(&self, stage: FilterStage, mark: Mark) -> Option<PacketView<'_>> {
        let (is_received, is_sent) = (self.ingress.is_some(), self.egress.is_some());
        let is_on_path = match stage {
            FilterStage::BeforeDnat | FilterStage::AfterDnat => is_received,
            FilterStage::Input => !is_sent,
            FilterStage::Forward => is_received && is_sent,
            FilterStage::Output => !is_received,
            FilterStage::Postrouting => is_sent,
        };
        let translated = self.dnat_to.filter(|_| stage > FilterStage::BeforeDnat);
        is_on_path.then(|| PacketView {
            packet: self,
            sources: self.sources,
            destination: translated.unwrap_or(self.destination),
            stage,
            // Sockets and the nat table set marks too.
            mark: if is_received && translated.is_none() {
                mark
            } else {
                Mark::UNKNOWN
            },
            is_tracked: true,
        })
    }
}

impl PacketView<'_> {
    pub(super) fn is_translated(&self) -> bool {
        self.packet.dnat_to.is_some() && self.stage > FilterStage::BeforeDnat
    }

    /// Returns the bit of the state `NEW` or `ESTABLISHED`, which nftables and iptables share. That of an untracked packet
    /// differs.
    pub(super) fn conntrack_state(&self) -> Option<u32> {
        let is_first = self.packet.kind == PacketKind::First;
        self.is_tracked.then_some(if is_first { 8 } else { 2 })
    }

    pub(super) const fn tcp_flags(&self) -> u8 {
        match self.packet.kind {
            PacketKind::First => 0x02,
            PacketKind::Reply => 0x12,
            PacketKind::Data => 0x18,
        }
    }

    /// Loads from the link, network or transport header, which have the `base` 0, 1 and 2.
    pub(super) fn load_payload(&self, base: u32, offset: usize, len: usize) -> Option<Operand> {
        let [lowest, highest] = match base {
            0 => build_unknown(14),
            1 => [self.sources.network(), self.sources.broadcast()]
                .map(|source| self.build_network_header(source)),
            2 => build_known(&self.build_transport_header()),
            _ => return None,
        };
        let cut = |header: Vec<u8>| Some(header.get(offset..)?.get(..len)?.to_vec());
        Some([cut(lowest)?, cut(highest)?])
    }

    pub(super) fn load_meta(&self, key: u32) -> Option<Operand> {
        let (is_ipv6, none) = (self.destination.is_ipv6(), &Interface::default());
        let ingress = self.packet.ingress.as_ref().unwrap_or(none);
        let egress = self.packet.egress.as_ref();
        let egress = egress
            .filter(|_| self.stage > FilterStage::AfterDnat)
            .unwrap_or(none);
        let pad_name = |name: &str| Vec::from_iter(name.bytes().chain([0; 16]).take(16));
        // The keys are NFT_META_PROTOCOL, MARK, IIF, OIF, IIFNAME, OIFNAME, NFPROTO, L4PROTO and PKTTYPE.
        Some(match key {
            1 => build_known(if is_ipv6 { &[0x86, 0xdd] } else { &[8, 0] }),
            3 => [self.mark.value, self.mark.value | self.mark.unknown_bits]
                .map(|mark| mark.to_ne_bytes().to_vec()),
            4 => build_known(&ingress.index.to_ne_bytes()),
            5 => build_known(&egress.index.to_ne_bytes()),
            6 => build_known(&pad_name(&ingress.name)),
            7 => build_known(&pad_name(&egress.name)),
            15 => build_known(if is_ipv6 { &[10] } else { &[2] }),
            16 => build_known(&[self.packet.protocol as u8]),
            19 => build_known(&[0]),
            _ => return None,
        })
    }

    pub(super) fn load_conntrack(&self, key: u32) -> Option<Operand> {
        const IPS_DST_NAT: u32 = 1 << 5;
        const UNTRACKED_STATE_BIT: u32 = 1 << 6;
        // The keys are NFT_CT_STATE, STATUS and MARK.
        Some(match key {
            0 => build_known(
                &self
                    .conntrack_state()
                    .unwrap_or(UNTRACKED_STATE_BIT)
                    .to_ne_bytes(),
            ),
            2 => build_known(&(IPS_DST_NAT * u32::from(self.is_translated())).to_ne_bytes()),
            3 => build_unknown(4),
            _ => return None,
        })
    }

    fn build_network_header(&self, source: IpAddr) -> Vec<u8> {
        let protocol = self.packet.protocol as u8;
        let mut header = match source {
            IpAddr::V4(_) => vec![0x45, 0, 0, 60, 0, 0, 0x40, 0, 64, protocol, 0, 0],
            IpAddr::V6(_) => vec![0x60, 0, 0, 0, 0, 40, protocol, 64],
        };
        for address in [source, self.destination.ip()] {
            match address {
                IpAddr::V4(ip) => header.extend(ip.octets()),
                IpAddr::V6(ip) => header.extend(ip.octets()),
            }
        }
        header
    }

    /// Builds a TCP header. Its ports are also those of UDP and SCTP.
    fn build_transport_header(&self) -> Vec<u8> {
        let ports = [self.packet.source_port, self.destination.port()].map(u16::to_be_bytes);
        let rest = [0, 0, 0, 1, 0, 0, 0, 0, 0xa0, self.tcp_flags(), 0xff, 0xff];
        [ports.as_flattened(), &rest].concat()
    }
}

fn build_known(bytes: &[u8]) -> Operand {
    [bytes.to_vec(), bytes.to_vec()]
}

fn build_unknown(len: usize) -> Operand {
    [vec![0; len], vec![0xff; len]]
}
