//! What members of a cluster tell each other of the addresses that were given.

use std::collections::{BTreeMap, BTreeSet};

use lb_model::BalancerName;

use super::{Entry, Ledger};

/// What one member tells: every entry that it knows, as JSON by the balancer's name. So what was
/// given up reaches every node, too, and all come to hold the same ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// Entries of balancers that the member wants.
    pub wanted: BTreeMap<String, String>,
    /// All others.
    pub unwanted: BTreeMap<String, String>,
}

/// What the other members tell.
#[derive(Debug, Default)]
pub struct Heard {
    ledger: Ledger,
    /// What any of them wants: who gives addresses out leaves it what it has.
    wanted: BTreeSet<BalancerName>,
}

/// An entry that cannot be read. The others count.
#[derive(Debug, thiserror::Error)]
#[error("the addresses of {name} that node {node} reports cannot be read: {source}")]
pub struct NoEntry {
    node: String,
    name: String,
    source: serde_json::Error,
}

impl Told {
    /// What a member with this ledger tells.
    pub fn new(ledger: &Ledger, wants: impl Fn(&BalancerName) -> bool) -> Self {
        let mut told = Self::default();
        for (name, entry) in ledger.entries() {
            let list = match wants(name) {
                true => &mut told.wanted,
                false => &mut told.unwanted,
            };
            if let Ok(text) = serde_json::to_string(entry) {
                list.insert(name.0.clone(), text);
            }
        }
        told
    }
}

impl Heard {
    /// What these members tell, each by its name, and what of it cannot be read.
    pub fn new<'a>(members: impl Iterator<Item = (&'a str, &'a Told)>) -> (Self, Vec<NoEntry>) {
        let mut heard = Self::default();
        let mut unread = Vec::new();
        for (node, told) in members {
            let names = told.wanted.keys();
            heard
                .wanted
                .extend(names.map(|name| BalancerName(name.clone())));
            for (name, text) in told.wanted.iter().chain(&told.unwanted) {
                match serde_json::from_str::<Entry>(text) {
                    Ok(entry) => {
                        heard.ledger.hear(&BalancerName(name.clone()), &entry);
                    }
                    Err(source) => unread.push(NoEntry {
                        node: node.to_owned(),
                        name: name.clone(),
                        source,
                    }),
                }
            }
        }
        (heard, unread)
    }

    /// What was given, as far as they know.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// What any of them wants.
    pub fn wanted(&self) -> &BTreeSet<BalancerName> {
        &self.wanted
    }
}
