//! Reads the host's nftables, which includes the rules of iptables-nft, and predicts what they and those of
//! iptables-legacy do with a packet. It writes only the table that ends the firewall's questions.

mod client;
mod effects;
mod legacy;
mod matching;
mod names;
mod packet;
mod question_table;
mod remedy;
mod ruleset;
#[cfg(test)]
mod tests;
mod trace;

pub use self::{
    client::{has_rules, read_generation},
    effects::PossibleEffects,
    legacy::LegacyTable,
    names::{ChainName, DroppingRule},
    packet::{EPHEMERAL_PORT, FilterStage, Interface, PacketKind, TracedPacket},
    question_table::{delete_question_table, has_question_table, install_question_table},
    trace::{FilterTrace, FilterTracer},
};
