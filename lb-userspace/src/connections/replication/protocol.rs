//! The datagrams of flow replication. Integers are in network byte order.
//!
//! ```text
//! updates: 1, session (8), sequence (4), then for each entry: index (4), kind (1), fields
//! ack:     2, session (8), sequence (4), epoch (8)
//! load:    3, number of flows (4)
//! ```
//!
//! An address is its length, 4 or 16, followed by its bytes. Datagrams of other types are ignored,
//! so a later release can add some.

use std::net::IpAddr;

use lb_common::{Addr, FlowState, Frontend, Port, Tuple};
use lb_datapath::{AffinityReplica, FlowForwardingPath, FlowReplica, Replica};

const UPDATES: u8 = 1;
const ACK: u8 = 2;
const LOAD: u8 = 3;

/// The kinds of an entry in a datagram of updates.
const REMOVED: u8 = 0;
const LOCAL_FLOW: u8 = 1;
const DSR_FLOW: u8 = 2;
const VIP_SNAT_FLOW: u8 = 3;
const NODE_SNAT_FLOW: u8 = 4;
const AFFINITY: u8 = 5;

/// The encoded length of the longest entry, an IPv6 flow with DSR.
pub const MAX_UPDATE_LEN: usize = 4 + 1 + 3 * (17 + 2) + 1 + 1 + 4 + 17;

/// Identifies a datagram of updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramId {
    /// A random number that the sender draws whenever it starts to send all its entries.
    pub session: u64,
    /// The number of the datagram in its session.
    pub sequence: u32,
}

/// An update of one replicated flow entry or session affinity: its index at the sender, and its new
/// content, or `None` if it has been removed.
pub type ReplicaUpdate = (u32, Option<Replica>);

/// The content of a datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Datagram {
    /// Changed entries. An empty list means that the receiver has all entries of the session.
    Updates(DatagramId, Vec<ReplicaUpdate>),
    /// Confirms a datagram of updates. The number is the receiver's epoch, which changes whenever it
    /// has forgotten the sender's entries.
    Ack(DatagramId, u64),
    /// The number of the sender's flows, including those that it does not replicate.
    Load(u32),
}

/// Returns the start of a datagram of updates, which [`append_update`] continues.
pub fn encode_updates_header(id: DatagramId) -> Vec<u8> {
    encode_header(UPDATES, id)
}

/// Returns the acknowledgement of a datagram of updates.
pub fn encode_ack(id: DatagramId, epoch: u64) -> Vec<u8> {
    let mut out = encode_header(ACK, id);
    out.extend(epoch.to_be_bytes());
    out
}

/// Returns the datagram that tells a recipient for how many flows it should have room.
pub fn encode_load(flow_count: u32) -> Vec<u8> {
    [LOAD].into_iter().chain(flow_count.to_be_bytes()).collect()
}

fn encode_header(kind: u8, id: DatagramId) -> Vec<u8> {
    let mut out = vec![kind];
    out.extend(id.session.to_be_bytes());
    out.extend(id.sequence.to_be_bytes());
    out
}

/// Appends an entry to a datagram of updates.
pub fn append_update(out: &mut Vec<u8>, (index, replica): &ReplicaUpdate) {
    out.extend(index.to_be_bytes());
    match replica {
        None => out.push(REMOVED),
        Some(Replica::Flow(flow)) => {
            out.push(match flow.forwarding_path {
                FlowForwardingPath::Local => LOCAL_FLOW,
                FlowForwardingPath::Dsr(_) => DSR_FLOW,
                FlowForwardingPath::VipSnat(_) => VIP_SNAT_FLOW,
                FlowForwardingPath::NodeSnat => NODE_SNAT_FLOW,
            });
            append_endpoint(out, (flow.tuple.src, flow.tuple.src_port));
            append_endpoint(out, (flow.tuple.dst, flow.tuple.dst_port));
            append_endpoint(out, flow.backend);
            out.extend([flow.tuple.protocol, flow.state.0]);
            out.extend(flow.idle_ticks.to_be_bytes());
            match flow.forwarding_path {
                FlowForwardingPath::Dsr(node) => append_addr(out, node),
                FlowForwardingPath::VipSnat(port) => out.extend(port.get().to_be_bytes()),
                FlowForwardingPath::Local | FlowForwardingPath::NodeSnat => {}
            }
        }
        Some(Replica::Affinity(affinity)) => {
            out.push(AFFINITY);
            append_addr(out, affinity.client);
            append_endpoint(out, (affinity.frontend.addr, affinity.frontend.port));
            append_endpoint(out, affinity.backend);
            out.push(affinity.frontend.protocol);
            out.extend(affinity.ticks_left.to_be_bytes());
        }
    }
}

fn append_addr(out: &mut Vec<u8>, addr: Addr) {
    let mut append = |octets: &[u8]| {
        out.push(octets.len() as u8);
        out.extend(octets);
    };
    match addr.to_ip() {
        IpAddr::V4(ip) => append(&ip.octets()),
        IpAddr::V6(ip) => append(&ip.octets()),
    }
}

fn append_endpoint(out: &mut Vec<u8>, (addr, port): (Addr, Port)) {
    append_addr(out, addr);
    out.extend(port.get().to_be_bytes());
}

/// Decodes a datagram. Returns `None` if it is malformed or of an unknown type.
pub fn decode_datagram(payload: &[u8]) -> Option<Datagram> {
    let mut reader = Reader(payload);
    let [kind] = reader.read_bytes()?;
    if kind == LOAD {
        return reader.read_u32().map(Datagram::Load);
    }
    let id = DatagramId {
        session: u64::from_be_bytes(reader.read_bytes()?),
        sequence: reader.read_u32()?,
    };
    match kind {
        ACK => Some(Datagram::Ack(id, u64::from_be_bytes(reader.read_bytes()?))),
        UPDATES => {
            let mut updates = Vec::new();
            while !reader.0.is_empty() {
                updates.push(reader.read_update()?);
            }
            Some(Datagram::Updates(id, updates))
        }
        _ => None,
    }
}

/// The part of a datagram that has not been decoded yet.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn read_bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn read_u32(&mut self) -> Option<u32> {
        self.read_bytes().map(u32::from_be_bytes)
    }

    fn read_port(&mut self) -> Option<Port> {
        self.read_bytes().map(u16::from_be_bytes).map(Port::new)
    }

    fn read_addr(&mut self) -> Option<Addr> {
        match self.read_bytes()? {
            [4] => Some(IpAddr::from(self.read_bytes::<4>()?).into()),
            [16] => Some(IpAddr::from(self.read_bytes::<16>()?).into()),
            _ => None,
        }
    }

    fn read_endpoint(&mut self) -> Option<(Addr, Port)> {
        Some((self.read_addr()?, self.read_port()?))
    }

    fn read_update(&mut self) -> Option<ReplicaUpdate> {
        let index = self.read_u32()?;
        let replica = match self.read_bytes()? {
            [REMOVED] => None,
            [AFFINITY] => Some(Replica::Affinity(self.read_affinity()?)),
            [kind] => Some(Replica::Flow(self.read_flow(kind)?)),
        };
        Some((index, replica))
    }

    fn read_flow(&mut self, kind: u8) -> Option<FlowReplica> {
        let (client, frontend) = (self.read_endpoint()?, self.read_endpoint()?);
        let backend = self.read_endpoint()?;
        let [protocol, state] = self.read_bytes()?;
        Some(FlowReplica {
            tuple: Tuple::new(client.0, client.1, frontend.0, frontend.1, protocol),
            backend,
            state: FlowState(state),
            idle_ticks: self.read_u32()?,
            forwarding_path: match kind {
                LOCAL_FLOW => FlowForwardingPath::Local,
                DSR_FLOW => FlowForwardingPath::Dsr(self.read_addr()?),
                VIP_SNAT_FLOW => FlowForwardingPath::VipSnat(self.read_port()?),
                NODE_SNAT_FLOW => FlowForwardingPath::NodeSnat,
                _ => return None,
            },
        })
    }

    fn read_affinity(&mut self) -> Option<AffinityReplica> {
        let client = self.read_addr()?;
        let ((addr, port), backend) = (self.read_endpoint()?, self.read_endpoint()?);
        let [protocol] = self.read_bytes()?;
        Some(AffinityReplica {
            frontend: Frontend::new(addr, port, protocol),
            client,
            backend,
            ticks_left: self.read_u32()?,
        })
    }
}
