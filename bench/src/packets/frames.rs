//! Builds the frame templates and flow parameters that configure the eBPF frame generator.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use etherparse::PacketBuilder;
use lb_common::{Family, Port, Protocol, Tuple};

use super::net::{
    CLIENT_SUBNET, DEFAULT_BACKEND_COUNT, ETHERNET_HEADER_LEN, NEIGHBOUR_MAC, NODE_MAC,
    SERVICE_PORT, Subnet, first_vip, low_32_bits, transport_header_offset, with_low_32_bits,
};
use crate::layout::GeneratorConfig;

/// Length in bytes of the Ethernet frame check sequence, which a NIC would add.
const FCS_LEN: usize = 4;

/// Describes a stream of frames for the generator: header template, flow order and frame length.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameSpec {
    pub(crate) generator_config: GeneratorConfig,
    /// Frame length in bytes, without the frame check sequence.
    pub(crate) frame_len: usize,
}

/// The destinations of the clients' packets.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PacketDestinations {
    /// The VIPs of this many services, assigned to flows in rotation.
    Services(u32),
    /// Hosts of a subnet, assigned to flows in rotation.
    Hosts(Subnet),
}

/// The kind of a generated TCP segment. Its sequence numbers fit the handshake before it, as
/// conntrack requires.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Segment {
    Syn,
    SynAck,
    Ack,
    Reset,
}

impl FrameSpec {
    /// Describes client packets. `wire_size` is the frame size on the wire in bytes; it is
    /// increased if the headers need more.
    pub(crate) fn client_packets(
        family: Family,
        wire_size: usize,
        to: PacketDestinations,
        segment: Segment,
    ) -> Result<Self> {
        let (first, destinations) = match to {
            PacketDestinations::Services(count) => (first_vip(family), count),
            PacketDestinations::Hosts(net) => {
                (net.first_pod_address(family), DEFAULT_BACKEND_COUNT)
            }
        };
        let client = CLIENT_SUBNET.host_address(family, 0);
        let mut frames = Self::new(
            family,
            wire_size,
            (client, 0),
            (first, SERVICE_PORT),
            segment,
        )?;
        frames.generator_config.port_offset = transport_header_offset(family) as u32;
        frames.generator_config.first_source = low_32_bits(client);
        // Use Linux's ephemeral ports, as real clients do.
        frames.generator_config.first_port = 1 << 15;
        frames.generator_config.first_destination = low_32_bits(first);
        frames.generator_config.destination_count = destinations;
        Ok(frames)
    }

    /// Describes replies to the client packets that the generator captured after they were
    /// forwarded. `from` supplies the source prefix and port, and `to` the destination prefix.
    pub(crate) fn reply_packets(
        family: Family,
        wire_size: usize,
        from: (IpAddr, u16),
        to: IpAddr,
        segment: Segment,
    ) -> Result<Self> {
        let mut frames = Self::new(family, wire_size, from, (to, 0), segment)?;
        frames.generator_config.port_offset = transport_header_offset(family) as u32 + 2;
        frames.generator_config.flow_order = GeneratorConfig::REPLIES;
        Ok(frames)
    }

    /// Makes the generator cycle through `flows` flows sequentially, starting at flow number
    /// `first_flow`.
    pub(crate) fn with_sequential_flows(mut self, flows: u32, first_flow: u32) -> Self {
        self.generator_config.flow_mask = flows - 1;
        self.generator_config.frames_generated = first_flow;
        if self.generator_config.flow_order == GeneratorConfig::RANDOM {
            self.generator_config.flow_order = GeneratorConfig::SEQUENTIAL;
        }
        self
    }

    /// Gives every frame a source of its own, starting at flow number `first_flow`.
    pub(crate) fn with_scattered_flows(mut self, first_flow: u32) -> Self {
        self.generator_config.flow_mask = u32::MAX;
        self.generator_config.frames_generated = first_flow;
        self.generator_config.flow_order = GeneratorConfig::SCATTERED;
        self
    }

    /// Makes each client packet belong to a random one of `flows` flows.
    pub(crate) fn with_random_flows(mut self, flows: u32) -> Self {
        self.generator_config.flow_mask = flows - 1;
        self
    }

    /// Adds `offset` to the number of each flow. It must be a multiple of the number of flows.
    pub(crate) const fn with_flow_offset(mut self, offset: u32) -> Self {
        self.generator_config.first_source += offset / GeneratorConfig::PORTS_PER_ADDRESS;
        self.generator_config.first_port += offset % GeneratorConfig::PORTS_PER_ADDRESS;
        self
    }

    /// Returns the tuple of the client packets of flow `number`.
    pub(crate) fn client_tuple(&self, family: Family, number: u32) -> Tuple {
        let (source, destination, port) = self.generator_config.flow_endpoints(number);
        let source = with_low_32_bits(CLIENT_SUBNET.host_address(family, 0), source);
        let destination = with_low_32_bits(first_vip(family), destination);
        let (port, service_port) = (Port::new(port), Port::new(SERVICE_PORT));
        let protocol = Protocol::Tcp as u8;
        Tuple::new(
            source.into(),
            port,
            destination.into(),
            service_port,
            protocol,
        )
    }

    /// Addresses the frames to `mac` instead of [`NODE_MAC`].
    pub(crate) fn with_destination_mac(mut self, mac: [u8; 6]) -> Self {
        let [first, second, ..] = &mut self.generator_config.template;
        let [.., source_0, source_1] = second.to_ne_bytes();
        *first = u32::from_ne_bytes([mac[0], mac[1], mac[2], mac[3]]);
        *second = u32::from_ne_bytes([mac[4], mac[5], source_0, source_1]);
        self
    }

    fn new(
        family: Family,
        wire_size: usize,
        from: (IpAddr, u16),
        to: (IpAddr, u16),
        segment: Segment,
    ) -> Result<Self> {
        let headers_len = transport_header_offset(family) + 20;
        let len = (wire_size - FCS_LEN).max(headers_len.next_multiple_of(4));
        let ethernet = PacketBuilder::ethernet2(NEIGHBOUR_MAC, NODE_MAC);
        let ip = match (from.0, to.0) {
            (IpAddr::V4(_), IpAddr::V4(_)) => ethernet.ipv4([0; 4], [0; 4], 64),
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let prefix = |mut bytes: [u8; 16]| {
                    bytes[12..].fill(0);
                    bytes
                };
                ethernet.ipv6(prefix(from.octets()), prefix(to.octets()), 64)
            }
            (from, to) => anyhow::bail!("{from} and {to} are of two families"),
        };
        let tcp = |sequence_number| ip.tcp(from.1, to.1, sequence_number, 65_535);
        let tcp = match segment {
            Segment::Syn => tcp(0).syn(),
            Segment::SynAck => tcp(0).syn().ack(1),
            // A short segment ends a write, so it has PSH, and GRO does not hold it back.
            Segment::Ack => tcp(1).ack(1).psh(),
            Segment::Reset => tcp(1).rst(),
        };
        let mut bytes = Vec::with_capacity(len);
        tcp.write(&mut bytes, &vec![0; len - headers_len])?;
        ensure!(
            bytes.len() == len,
            "a frame of {} bytes, not {len}",
            bytes.len()
        );
        // Recover the partial sum from a checksum field. The generator adds each flow's addresses
        // and port, and takes the complement.
        let partial_sum = |offset: usize| -> Result<u32> {
            let field = bytes.get(offset..offset + 2).context("no checksum")?;
            Ok((!u16::from_ne_bytes(field.try_into()?)).into())
        };
        let (source, destination, ip_checksum) = match family {
            Family::V4 => (
                ETHERNET_HEADER_LEN + 12,
                ETHERNET_HEADER_LEN + 16,
                ETHERNET_HEADER_LEN + 10,
            ),
            Family::V6 => (ETHERNET_HEADER_LEN + 20, ETHERNET_HEADER_LEN + 36, 0),
        };
        let tcp_checksum = transport_header_offset(family) + 16;
        let mut template = [0; GeneratorConfig::TEMPLATE_WORDS];
        for (word, bytes) in template.iter_mut().zip(bytes.as_chunks().0) {
            *word = u32::from_ne_bytes(*bytes);
        }
        let generator_config = GeneratorConfig {
            flow_mask: 0,
            flow_order: GeneratorConfig::RANDOM,
            frames_generated: 0,
            template_len: headers_len.next_multiple_of(4) as u32,
            source_offset: source as u32,
            destination_offset: destination as u32,
            port_offset: 0,
            ip_checksum_offset: ip_checksum as u32,
            ip_partial_sum: if ip_checksum == 0 {
                0
            } else {
                partial_sum(ip_checksum)?
            },
            tcp_checksum_offset: tcp_checksum as u32,
            tcp_partial_sum: partial_sum(tcp_checksum)?,
            first_source: 0,
            first_port: 0,
            first_destination: 0,
            destination_count: 1,
            template,
        };
        Ok(Self {
            generator_config,
            frame_len: len,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Completes a checksum as the generator does: adds the address words and the port to the
    /// partial sum, folds it and takes the complement.
    fn finish_checksum(sum: u32, words: [u32; 2], port: u16) -> u16 {
        let halves = |word: u32| (word & 0xffff) + (word >> 16);
        let sum = sum + halves(words[0]) + halves(words[1]) + u32::from(port);
        !(halves(halves(sum)) as u16)
    }

    #[test]
    fn checksums_completed_from_partial_sums_match_those_of_the_full_frame() {
        for family in [Family::V4, Family::V6] {
            let frames = FrameSpec::client_packets(
                family,
                1400,
                PacketDestinations::Services(1),
                Segment::Ack,
            )
            .unwrap();
            let generator_config = frames.generator_config;
            let (source, destination, port) = generator_config.flow_endpoints(40_000);
            assert_eq!(
                source,
                low_32_bits(CLIENT_SUBNET.host_address(family, 1)),
                "flow 40,000 uses the second client address"
            );
            let ethernet = PacketBuilder::ethernet2(NEIGHBOUR_MAC, NODE_MAC);
            let ip = match (CLIENT_SUBNET.host_address(family, 1), first_vip(family)) {
                (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
                (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
                _ => panic!("two families"),
            };
            let mut bytes = Vec::new();
            let payload = vec![0; frames.frame_len - transport_header_offset(family) - 20];
            let tcp = ip.tcp(port, SERVICE_PORT, 1, 65_535).ack(1).psh();
            tcp.write(&mut bytes, &payload).unwrap();
            let field = |offset: u32| {
                let offset = offset as usize;
                u16::from_ne_bytes(bytes[offset..offset + 2].try_into().unwrap())
            };
            let words = [source.to_be(), destination.to_be()];
            let tcp = finish_checksum(generator_config.tcp_partial_sum, words, port.to_be());
            assert_eq!(
                tcp,
                field(generator_config.tcp_checksum_offset),
                "TCP over {family:?}"
            );
            if family == Family::V4 {
                let ip = finish_checksum(generator_config.ip_partial_sum, words, 0);
                assert_eq!(ip, field(generator_config.ip_checksum_offset));
            }
        }
    }

    #[test]
    fn a_64_byte_frame_is_enlarged_if_its_headers_do_not_fit() {
        let len = |family| {
            FrameSpec::client_packets(family, 64, PacketDestinations::Services(1), Segment::Syn)
                .unwrap()
                .frame_len
        };
        assert_eq!((len(Family::V4), len(Family::V6)), (60, 76));
    }
}
