//! Reads the host's nftables, which includes the rules of iptables-nft, and predicts what they and those of
//! iptables-legacy do with a new connection.

mod client;
mod legacy;
mod matching;
mod names;
mod ruleset;
mod trace;

pub(crate) use self::client::{list_base_chains, list_rules};
pub use self::{
    client::{has_rules, read_generation},
    legacy::LegacyTable,
    matching::{FilterStage, NewConnection},
    names::{ChainName, DroppingRule},
    trace::{FilterTrace, FilterTracer},
};
