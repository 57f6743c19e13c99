//! Follows a new connection through the host's chains, to find a rule that drops it for some clients.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    rc::Rc,
};

use super::{
    client::{self, SetElement},
    legacy::LegacyTable,
    matching::{Clients, FilterStage, NewConnection},
    names::{ChainName, DroppingRule, TableFamily},
    ruleset::{BaseChain, Rule, Verdict},
};

const NF_NETDEV_INGRESS: u32 = 0;
const NF_INET_PRE_ROUTING: u32 = 0;
const NF_INET_FORWARD: u32 = 2;
const NF_INET_LOCAL_OUT: u32 = 3;
const NF_INET_INGRESS: u32 = 5;
const NF_IP_PRI_NAT_DST: i32 = -100;

/// The effect of the host's filter rules on a new connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterTrace {
    /// The first rule that drops the connection, at least from some clients.
    pub dropped_by: Option<DroppingRule>,
    /// The chain and the handle of each rule that has matched.
    matched_rules: BTreeSet<(ChainName, u64)>,
}

impl FilterTrace {
    /// Returns whether this connection has matched a rule that `other` has not, in the table of `chain`.
    pub fn has_matched_more_than(&self, other: &Self, chain: &ChainName) -> bool {
        let mut additional = self.matched_rules.difference(&other.matched_rules);
        additional.any(|(own, _)| (own.family, &own.table) == (chain.family, &chain.table))
    }
}

/// A view of the host's rules. It reads the rules of only those chains that a connection reaches, because
/// kube-proxy may have written a hundred thousand others.
#[derive(Default)]
pub struct FilterTracer {
    base_chains: Vec<BaseChain>,
    rules_by_chain: BTreeMap<ChainName, Rc<[Rule]>>,
    elements_by_set_and_key: BTreeMap<(ChainName, String, Vec<u8>), Option<SetElement>>,
}

impl FilterTracer {
    /// Lists the chains that the hooks call: those of `legacy_tables`, and those of nftables if the kernel
    /// `has_nftables`.
    ///
    /// # Errors
    ///
    /// Fails if the chains cannot be read.
    pub fn open(has_nftables: bool, legacy_tables: &[LegacyTable]) -> io::Result<Self> {
        let mut tracer = Self::default();
        if has_nftables {
            tracer.base_chains = client::list_base_chains()?;
            tracer.base_chains.retain(|chain| !chain.is_nat);
        }
        for (base_chains, rules_by_chain) in legacy_tables.iter().map(LegacyTable::convert) {
            tracer.base_chains.extend(base_chains);
            tracer.rules_by_chain.extend(
                rules_by_chain
                    .into_iter()
                    .map(|(chain, rules)| (chain, rules.into())),
            );
        }
        Ok(tracer)
    }

    /// Follows `connection` through all chains of its stage.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn trace_connection(&mut self, connection: &NewConnection) -> io::Result<FilterTrace> {
        let mut trace = FilterTrace::default();
        let chains = self
            .base_chains
            .iter()
            .filter(|chain| is_called_for(chain, connection));
        for chain in Vec::from_iter(chains.cloned()) {
            let is_decided =
                self.trace_chain(&chain.name, connection, &mut trace, &mut BTreeSet::new())?;
            // Docker and most firewalls set this policy of FORWARD without meaning any client.
            if !is_decided && chain.has_drop_policy && chain.hook != NF_INET_FORWARD {
                trace.dropped_by = Some(DroppingRule {
                    chain: chain.name,
                    handle: None,
                });
            }
            if trace.dropped_by.is_some() {
                break;
            }
        }
        Ok(trace)
    }

    /// Follows `connection` through a chain and those that it calls, whose depth the kernel limits to 16.
    /// Returns whether a rule drops it from some clients, or accepts it from all. `undecided` has the chains
    /// that are known to do neither.
    fn trace_chain(
        &mut self,
        chain: &ChainName,
        connection: &NewConnection,
        trace: &mut FilterTrace,
        undecided: &mut BTreeSet<String>,
    ) -> io::Result<bool> {
        if is_written_by_service_proxy(chain) || undecided.contains(&chain.name) {
            return Ok(false);
        }
        for rule in self.read_rules(chain)?.iter() {
            let (clients, verdict) = connection.match_rule(&rule.expressions, |set, key| {
                self.find_set_element(chain, set, key)
            });
            if clients == Clients::None {
                continue;
            }
            trace.matched_rules.insert((chain.clone(), rule.handle));
            let is_decided = match &verdict {
                Some(Verdict::Drop) => {
                    trace.dropped_by = Some(DroppingRule {
                        chain: chain.clone(),
                        handle: Some(rule.handle),
                    });
                    true
                }
                Some(Verdict::Accept) => true,
                Some(Verdict::Jump(name) | Verdict::Goto(name)) => self.trace_chain(
                    &ChainName {
                        name: name.clone(),
                        ..chain.clone()
                    },
                    connection,
                    trace,
                    undecided,
                )?,
                Some(Verdict::Return) | None => false,
            };
            if trace.dropped_by.is_some() || is_decided && clients == Clients::All {
                return Ok(true);
            }
            if clients == Clients::All
                && matches!(verdict, Some(Verdict::Return | Verdict::Goto(_)))
            {
                break;
            }
        }
        undecided.insert(chain.name.clone());
        Ok(false)
    }

    fn find_set_element(
        &mut self,
        chain: &ChainName,
        set: &str,
        key: Vec<u8>,
    ) -> io::Result<Option<SetElement>> {
        match self
            .elements_by_set_and_key
            .entry((chain.clone(), set.to_owned(), key))
        {
            Entry::Occupied(known) => Ok(known.get().clone()),
            Entry::Vacant(unknown) => {
                let element = client::find_set_element(chain, set, &unknown.key().2)?;
                Ok(unknown.insert(element).clone())
            }
        }
    }

    fn read_rules(&mut self, chain: &ChainName) -> io::Result<Rc<[Rule]>> {
        if let Some(rules) = self.rules_by_chain.get(chain) {
            return Ok(Rc::clone(rules));
        }
        let rules: Rc<[Rule]> = client::list_rules(Some(chain))?.into();
        self.rules_by_chain.insert(chain.clone(), Rc::clone(&rules));
        Ok(rules)
    }
}

/// Returns whether netfilter calls `chain` for `connection` in its stage.
fn is_called_for(chain: &BaseChain, connection: &NewConnection) -> bool {
    let stage = match (chain.name.family, chain.hook) {
        (TableFamily::Netdev, NF_NETDEV_INGRESS) | (TableFamily::Inet, NF_INET_INGRESS) => chain
            .devices
            .contains(&connection.interface.1)
            .then_some(FilterStage::BeforeDnat),
        (TableFamily::Netdev, _) => None,
        (_, NF_INET_PRE_ROUTING) if chain.priority < NF_IP_PRI_NAT_DST => {
            Some(FilterStage::BeforeDnat)
        }
        (_, NF_INET_PRE_ROUTING | NF_INET_FORWARD) => Some(FilterStage::AfterDnat),
        (_, NF_INET_LOCAL_OUT) => Some(FilterStage::Output),
        _ => None,
    };
    stage == Some(connection.stage)
        && chain
            .name
            .family
            .sees_ip_version(connection.destination.is_ipv6())
}

/// Returns whether kube-proxy or kube-router has written a chain. Naru enforces the same properties of
/// Services, and a pod's NetworkPolicies apply on its own node.
fn is_written_by_service_proxy(chain: &ChainName) -> bool {
    chain.table == "kube-proxy" || chain.name.starts_with("KUBE-")
}
