//! Reads the host's nftables, which includes the rules of iptables-nft, and predicts what they and those of
//! iptables-legacy do with a packet. It writes only the table that ends the firewall's questions.

mod bans;
mod changes;
mod client;
mod conditions;
mod effects;
mod legacy;
mod matching;
mod names;
mod packet;
mod question_table;
mod remedy;
mod ruleset;
mod sources;
#[cfg(test)]
mod tests;
mod trace;
mod walk;

pub use self::{
    bans::{Bans, ForwardEnd, ForwardQuestions},
    changes::RuleChanges,
    client::{has_rules, read_generation},
    effects::{ClientsByEffect, PossibleEffects},
    legacy::LegacyTable,
    names::{ChainName, DroppingRule},
    packet::{EPHEMERAL_PORT, FilterStage, Interface, PacketKind, TracedPacket},
    question_table::{QuestionTable, delete_question_table},
    sources::Sources,
    trace::{FilterTrace, FilterTracer},
};
