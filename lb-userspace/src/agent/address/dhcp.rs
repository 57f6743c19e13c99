//! DHCP leases of Services. One node looks after each: the one that announces its address, or else the
//! first by name. It alone extends or ends the lease, and the others hear of that by gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::{Duration, Instant, UNIX_EPOCH},
};

use lb_model::Desired;
use lb_node::dhcp::{Client, DhcpError, Grant, PATIENCE, mac_of};
use tokio::task::JoinSet;

use crate::{
    agent::{host::links::Links, peer::members::Cluster},
    ipam::{DhcpLease, Lessee},
};

/// Exchanges at a time: each has a socket.
const AT_ONCE: usize = 16;
/// The least and the most seconds between a failure and the next attempt.
const RETRY: (u64, u64) = (2, 60);
/// Seconds to wait after an address was declined (RFC 2131, section 3.1).
const DECLINED: u64 = 10;
/// Seconds for which the lease of a Service that is gone is remembered.
const REMEMBERED: u64 = 3600;

/// How an exchange has ended for a client.
pub(crate) type Outcome = (String, Result<Grant, DhcpError>);

/// The leases, by client.
#[derive(Default)]
pub(crate) struct Leases {
    /// What all nodes know.
    pub(crate) records: BTreeMap<String, DhcpLease>,
    /// Those that this node looks after.
    duties: BTreeMap<String, Duty>,
    exchanges: JoinSet<Outcome>,
}

struct Duty {
    interface: String,
    /// When the server is asked next; none while it is.
    due: Option<Instant>,
    /// When the lease ends, by a clock that does not jump.
    ends: Instant,
    /// Why it could not be extended.
    failure: Option<String>,
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn after(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds)
}

impl Leases {
    /// With what an earlier agent knew.
    pub(crate) fn new(records: BTreeMap<String, DhcpLease>) -> Self {
        Self {
            records,
            ..Self::default()
        }
    }

    /// Takes over what the others know better.
    pub(crate) fn hear(&mut self, cluster: &Cluster, wanted: &BTreeMap<String, Lessee>) {
        for (client, theirs) in cluster.others().flat_map(|(_, it)| &it.words.leases) {
            if self.records.get(client).is_none_or(|ours| theirs > ours) {
                self.records.insert(client.clone(), theirs.clone());
                // Another node has ended it, so a new one is due.
                let duty = self
                    .duties
                    .get_mut(client)
                    .filter(|_| theirs.ended.is_some());
                if let Some(due) = duty.and_then(|it| it.due.as_mut()) {
                    *due = after(RETRY.0).min(*due);
                }
            }
        }
        let now = now();
        self.records.retain(|client, it| {
            let valid = it.held().is_some() && it.left(now) > 0;
            valid || wanted.contains_key(client) || now.abs_diff(it.since) < REMEMBERED
        });
    }

    /// Does what is due for the leases that this node looks after.
    pub(crate) fn tend(
        &mut self,
        wanted: &BTreeMap<String, Lessee>,
        desired: &Desired,
        cluster: &Cluster,
        links: &Links,
    ) {
        let open = |client: &str, interface: &str| {
            let link = links.all.values().find(|it| it.name == interface);
            let missing = || std::io::Error::other("no node has this interface");
            Client::open(client, link.ok_or_else(missing)?)
        };
        let mut before = std::mem::take(&mut self.duties);
        for (client, duty) in before.extract_if(.., |it, _| !wanted.contains_key(it)) {
            self.give_back(&client, open(&client, &duty.interface), None);
        }
        for (client, lessee) in wanted {
            let record = self.records.get(client).cloned().unwrap_or_default();
            let mut held = record.held().map(|it| it.address);
            if !looks_after(cluster, &lessee.interface, held) {
                continue;
            }
            // A node that takes over asks at once: its clock may differ from the writer's.
            let mut duty = before.remove(client).unwrap_or_else(|| Duty {
                interface: String::new(),
                due: Some(Instant::now()),
                ends: after(record.left(now())),
                failure: None,
            });
            duty.interface.clone_from(&lessee.interface);
            if let Some(ip) = held.map(IpAddr::from).filter(|_| duty.due.is_some()) {
                let used = desired.unusable.get(&ip);
                if used.is_some() || !lessee.pool.contains(ip) {
                    self.give_back(client, open(client, &duty.interface), used);
                    (held, duty.due) = (None, Some(after(used.map_or(0, |_| DECLINED))));
                }
            }
            if duty.due.is_some_and(|it| it <= Instant::now()) && self.exchanges.len() < AT_ONCE {
                duty.due = None;
                let (client, opened) = (client.clone(), open(client, &duty.interface));
                let wish = lessee.wish.or(record.grant.map(|it| it.address));
                let wish = wish.filter(|ip| !desired.unusable.contains_key(&(*ip).into()));
                let pool = lessee.pool.clone();
                let exchange = async move {
                    match held {
                        Some(ip) => opened?.extend(ip).await,
                        None => opened?.acquire(wish, |ip| pool.contains(ip.into())).await,
                    }
                };
                self.exchanges.spawn(async { (client, exchange.await) });
            }
            self.duties.insert(client.clone(), duty);
        }
    }

    /// Waits for the end of an exchange, for ever where there is none. Cancel safe.
    pub(crate) async fn answered(&mut self) -> Outcome {
        loop {
            match self.exchanges.join_next().await {
                Some(Ok(outcome)) => return outcome,
                Some(Err(error)) => tracing::error!("asking a DHCP server: {error}"),
                None => std::future::pending().await,
            }
        }
    }

    /// Takes over how an exchange has ended.
    pub(crate) fn note(&mut self, (client, outcome): Outcome) {
        let Some(duty) = self.duties.get_mut(&client) else {
            return;
        };
        let record = self.records.get(&client).cloned().unwrap_or_default();
        let failed = duty.failure.take().is_some();
        let error = match outcome {
            Ok(grant) => {
                duty.due = Some(after(u64::from(grant.renewal).max(RETRY.0)));
                duty.ends = after(grant.seconds.into());
                let Grant {
                    address,
                    server,
                    seconds,
                    ..
                } = grant;
                let mac = mac_of(&client);
                tracing::info!(
                    "DHCP client {client} ({mac}) has {address} from {server} for {seconds} s"
                );
                return self.write(&client, Some(grant), None);
            }
            Err(error) => error,
        };
        let why = format!("on {}: {error}", duty.interface);
        let left = duty
            .ends
            .saturating_duration_since(Instant::now())
            .as_secs();
        // The last attempt must be over when the lease is.
        let spare = left.saturating_sub(PATIENCE);
        let goes_on = spare > RETRY.0 && !matches!(error, DhcpError::Refused(_));
        duty.due = Some(after(RETRY.0));
        if let Some(Grant { address, .. }) = record.held().filter(|_| goes_on) {
            duty.due = Some(after((spare / 2).clamp(RETRY.0, RETRY.1)));
            let failure = format!("the lease of {address} ({client}) cannot be extended {why}");
            if !failed {
                tracing::warn!("{failure}; it ends in {left} s");
            }
            duty.failure = Some(failure);
        } else if record.ended.as_ref() != Some(&why) {
            self.write(&client, record.grant, Some(why));
        }
    }

    /// The leases that are in danger.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.duties.values().filter_map(|it| it.failure.clone())
    }

    /// Ends a lease, and tells the server if another host has `used` the address.
    fn give_back(
        &mut self,
        client: &str,
        opened: Result<Client, DhcpError>,
        used: Option<&String>,
    ) {
        let Some(grant) = self.records.get(client).and_then(DhcpLease::held) else {
            return;
        };
        let ip = grant.address;
        if let Err(error) = opened.and_then(|it| it.give_back(&grant, used.is_some())) {
            tracing::warn!("{ip} cannot be given back, so its lease will run out: {error}");
        }
        let why = used.map_or(String::new(), |it| format!(", because {it}"));
        let why = format!("since {ip} was given back{why}; Naru asks for a new one");
        self.write(client, Some(grant), Some(why));
    }

    fn write(&mut self, client: &str, grant: Option<Grant>, ended: Option<String>) {
        let (record, since) = (self.records.entry(client.to_owned()).or_default(), now());
        // The time puts a grant after records that are forgotten here. An end comes only after the grant
        // that it ends, so a node that is cut off cannot end what others have extended.
        let least = if ended.is_none() { since } else { 0 };
        *record = DhcpLease {
            generation: record.generation.saturating_add(1).max(least),
            ended,
            since,
            grant,
        };
    }
}

/// Whether this node looks after a lease.
fn looks_after(cluster: &Cluster, interface: &str, address: Option<Ipv4Addr>) -> bool {
    let announces =
        |claims: &BTreeSet<IpAddr>| address.is_some_and(|it| claims.contains(&it.into()));
    cluster.is_first_by(|it| {
        (
            !it.prefixes.contains_key(interface),
            !announces(&it.standing.claims),
        )
    })
}
