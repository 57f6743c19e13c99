//! Reads the host's nftables, which includes the rules of iptables-nft, and predicts what they and those of
//! iptables-legacy do with a packet.

mod client;
mod legacy;
mod matching;
mod names;
mod packet;
mod remedy;
mod ruleset;
mod trace;

pub use self::{
    client::{has_rules, read_generation},
    legacy::LegacyTable,
    names::{ChainName, DroppingRule},
    packet::{EPHEMERAL_PORT, FilterStage, Interface, PacketKind, TracedPacket},
    trace::{FilterTrace, FilterTracer},
};
