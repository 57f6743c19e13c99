//! An assignment in the making: what is kept, then what is given.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_model::{Balancer, BalancerName, Desired, Frontend, Service, ServiceName};

use super::{
    Assignment, Authority, Change, Displaced, Entry, Ledger, Refusal,
    choose::{self, Chooser},
    dhcp,
    in_use::{Holdings, terms},
    prefix,
};

/// See [`assign`](super::assign()).
pub(super) fn run(wanted: &Desired, ledger: &Ledger, authority: Authority<'_>) -> Assignment {
    let desired = &*prefix::take_off(wanted);
    let mut run = Run {
        desired,
        authority,
        holdings: Holdings::new(desired),
        chooser: Chooser::new(desired),
        addresses: BTreeMap::new(),
        ledger: ledger.clone(),
        refused: BTreeMap::new(),
        changes: Vec::new(),
    };
    let gives = authority.is_this();
    if authority == Authority::Source {
        run.as_given();
    } else if desired.pools.is_empty() {
        if gives {
            run.give_up_all();
        }
        run.as_they_ask();
    } else {
        run.keep();
        if gives {
            run.complete();
            run.give();
        } else {
            run.wait();
        }
    }
    run.ledger.forget();
    run.finish(wanted)
}

/// When a balancer without addresses gets some.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// It says which ones it has.
    Given,
    /// It asks for particular ones.
    Requested,
    /// It had some before.
    Remembered,
    /// Everybody else.
    Last,
}

/// An assignment in the making.
struct Run<'a> {
    desired: &'a Desired,
    authority: Authority<'a>,
    holdings: Holdings<'a>,
    chooser: Chooser<'a>,
    addresses: BTreeMap<BalancerName, BTreeSet<IpAddr>>,
    ledger: Ledger,
    refused: BTreeMap<BalancerName, Refusal>,
    changes: Vec<Change>,
}

impl<'a> Run<'a> {
    /// Honours what was given before, the oldest first, and last of all who has changed the terms on
    /// which it shares. An authority takes back what cannot stay; the others leave that to it, but for
    /// what two cannot both have.
    fn keep(&mut self) {
        let live = self.ledger.live().into_iter();
        let mut live: Vec<_> = live.map(|(name, it)| (name.clone(), it.clone())).collect();
        live.sort_by_key(|(name, entry)| {
            let balancer = self.desired.balancers.get(name);
            balancer.is_some_and(|it| !entry.terms.is_empty() && entry.terms != terms(it))
        });
        for (name, entry) in live {
            let Some((name, balancer)) = self.desired.balancers.get_key_value(&name) else {
                match self.authority {
                    Authority::Among { wanted, .. } if let Some(name) = wanted.get(&name) => {
                        self.holdings.take(name, &entry.addresses);
                    }
                    _ => self.take_back(&name, &entry, Refusal::Gone),
                }
                continue;
            };
            let kept = match self.authority {
                Authority::This | Authority::Among { .. } => {
                    self.still_fits(name, balancer, &entry)
                }
                Authority::Other(_) | Authority::Source => {
                    let mut all = entry.addresses.iter();
                    let company = all.find_map(|ip| self.holdings.company(name, balancer, *ip));
                    let mut kept = entry.addresses.clone();
                    // Another host may get it, whether or not an authority is there.
                    kept.retain(|ip| !dhcp::is_lost(self.desired, name, balancer, *ip));
                    if kept.is_empty() {
                        continue;
                    }
                    company.map_or(Ok(kept), Err)
                }
            };
            match kept {
                Ok(addresses) => self.hold(name, addresses),
                Err(why) => self.take_back(name, &entry, why),
            }
        }
    }

    /// What a balancer may keep of what it has.
    fn still_fits(
        &mut self,
        name: &BalancerName,
        balancer: &Balancer,
        entry: &Entry,
    ) -> Result<BTreeSet<IpAddr>, Refusal> {
        let addresses = &entry.addresses;
        let (kept, pool) = self
            .chooser
            .kept(name, balancer, addresses, &self.holdings)?;
        let terms = terms(balancer);
        if kept != *addresses || pool != entry.pool || terms != entry.terms {
            let lost: BTreeSet<_> = addresses.difference(&kept).copied().collect();
            let why = self.chooser.kept(name, balancer, &lost, &self.holdings);
            if let Err(why) = why.map(drop)
                && !lost.is_empty()
            {
                self.change(name, lost, Some(why));
            }
            let quorum = self.authority.has_quorum();
            let choice = (kept.clone(), pool);
            self.ledger.amend(name, choice, terms, quorum);
        }
        Ok(kept)
    }

    /// Adds the other family to who has one address and prefers two.
    fn complete(&mut self) {
        for (name, balancer) in self.desired.balancers.iter() {
            let Some(addresses) = self.addresses.get(name) else {
                continue;
            };
            let Some(Entry { pool, .. }) = self.ledger.get(name) else {
                continue;
            };
            let (chooser, holdings) = (&mut self.chooser, &self.holdings);
            let Some(ip) = chooser.second(name, balancer, (addresses, pool), holdings) else {
                continue;
            };
            let (mut addresses, pool) = (addresses.clone(), pool.clone());
            addresses.insert(ip);
            let choice = (addresses.clone(), pool);
            let quorum = self.authority.has_quorum();
            self.ledger.amend(name, choice, terms(balancer), quorum);
            self.holdings.take(name, &BTreeSet::from([ip]));
            self.change(name, BTreeSet::from([ip]), None);
            self.addresses.insert(name.clone(), addresses);
        }
    }

    /// Gives addresses to who has none. First come those that had some by their own word,
    /// then those that ask for particular ones, then those that had some before, then the
    /// others; each in the order of their names.
    fn give(&mut self) {
        for turn in [Turn::Given, Turn::Requested, Turn::Remembered, Turn::Last] {
            if turn == Turn::Last {
                // What somebody had may have been one address of two.
                self.complete();
            }
            for (name, balancer) in self.desired.balancers.iter() {
                if !self.addresses.contains_key(name) {
                    self.give_in_turn(turn, name, balancer);
                }
            }
        }
    }

    fn give_in_turn(&mut self, turn: Turn, name: &'a BalancerName, balancer: &Balancer) {
        let had = match turn {
            Turn::Given => balancer.given.iter().copied().collect(),
            Turn::Remembered => match self.ledger.remembered(name) {
                Some(entry) => entry.addresses.clone(),
                None => BTreeSet::new(),
            },
            Turn::Requested if balancer.requested.is_empty() => return,
            Turn::Requested | Turn::Last => BTreeSet::new(),
        };
        let (chooser, holdings) = (&mut self.chooser, &self.holdings);
        let chosen = match turn {
            Turn::Given | Turn::Remembered if had.is_empty() => return,
            Turn::Given | Turn::Remembered => chooser.kept_once(name, balancer, &had, holdings),
            Turn::Requested | Turn::Last => chooser.choose(name, balancer, holdings),
        };
        match chosen {
            Ok((addresses, pool)) => {
                let choice = (addresses.clone(), pool);
                let quorum = self.authority.has_quorum();
                self.ledger.give(name, choice, terms(balancer), quorum);
                self.change(name, addresses.clone(), None);
                self.hold(name, addresses);
            }
            Err(why) if turn == Turn::Last => {
                self.refused.insert(name.clone(), why);
            }
            Err(_) => {} // Its last turn is still to come.
        }
    }

    /// Honours what the source says that was given. What is of no pool somebody else gave: it
    /// may be a node's own address.
    fn as_given(&mut self) {
        let desired = self.desired;
        for (name, balancer) in desired.balancers.iter() {
            let mut why = Refusal::NotGiven;
            let mut given: BTreeSet<IpAddr> = balancer.given.iter().copied().collect();
            given.retain(|ip| {
                let refusal = match desired.pools.iter().find(|(_, it)| it.contains(*ip)) {
                    Some(pool) => dhcp::objection(desired, pool, name, balancer, *ip)
                        .or_else(|| self.holdings.company(name, balancer, *ip)),
                    None => Some(Refusal::NotInPool(*ip)),
                };
                let holds = refusal.is_none();
                why = refusal.unwrap_or_else(|| why.clone());
                holds
            });
            if given.is_empty() {
                self.refused.insert(name.clone(), why);
            } else {
                self.hold(name, given);
            }
        }
    }

    /// Who has no address waits for one.
    fn wait(&mut self) {
        let Authority::Other(node) = self.authority else {
            return;
        };
        for name in self.desired.balancers.keys() {
            if !self.addresses.contains_key(name) {
                let waiting = Refusal::Waiting(node.to_owned());
                self.refused.insert(name.clone(), waiting);
            }
        }
    }

    fn hold(&mut self, name: &'a BalancerName, addresses: BTreeSet<IpAddr>) {
        self.holdings.take(name, &addresses);
        self.addresses.insert(name.clone(), addresses);
    }

    fn take_back(&mut self, name: &BalancerName, entry: &Entry, why: Refusal) {
        if self.authority.is_this() {
            let quorum = self.authority.has_quorum();
            self.ledger.release(name, quorum);
            self.change(name, entry.addresses.clone(), Some(why));
        }
    }

    fn change(&mut self, name: &BalancerName, addresses: BTreeSet<IpAddr>, why: Option<Refusal>) {
        self.changes.push(Change {
            name: name.clone(),
            addresses,
            why,
        });
    }

    /// Without pools nothing is given out.
    fn give_up_all(&mut self) {
        let live = self.ledger.live().into_iter();
        let live: Vec<_> = live.map(|(name, it)| (name.clone(), it.clone())).collect();
        for (name, entry) in live {
            let why = match self.desired.balancers.contains_key(&name) {
                true => Refusal::NoPools,
                false => Refusal::Gone,
            };
            self.take_back(&name, &entry, why);
        }
    }

    /// Without pools the source has filled the frontends.
    fn as_they_ask(&mut self) {
        for (name, balancer) in self.desired.balancers.iter() {
            let services = balancer.ports.keys();
            let services = services.filter_map(|port| self.desired.services.get(port));
            let frontends = services.flat_map(|service| &service.frontends);
            let addresses: BTreeSet<IpAddr> = frontends.map(|it| it.addr.ip()).collect();
            if !addresses.is_empty() {
                self.addresses.insert(name.clone(), addresses);
            }
        }
    }

    /// Why a balancer lacks the second family that it needs.
    fn lack(&self, name: &BalancerName, addresses: &BTreeSet<IpAddr>) -> Option<Refusal> {
        let balancer = self.desired.balancers.get(name)?;
        let missing = choose::missing(balancer, addresses).next();
        let missing = missing.filter(|_| !balancer.one_family_will_do)?;
        let pool = self.chooser.by_dhcp(balancer);
        let lease = pool.and_then(|it| dhcp::leased(self.desired, it, name, balancer).err());
        lease.or(Some(Refusal::NoneLeftBeside(missing)))
    }

    /// Makes addresses of suffixes. Gives all that each balancer is served on.
    fn put_prefixes_on(
        &mut self,
        wanted: &Desired,
        lacking: &mut BTreeMap<BalancerName, Refusal>,
    ) -> Vec<(BalancerName, Vec<IpAddr>)> {
        let mut served = Vec::new();
        self.addresses.retain(|name, addresses| {
            let Some(balancer) = wanted.balancers.get(name) else {
                return true;
            };
            for ip in std::mem::take(addresses) {
                match prefix::put_on(wanted, balancer, ip) {
                    Ok(all) => {
                        addresses.extend(all.first());
                        served.push((name.clone(), all));
                    }
                    // IPv4 has come first.
                    Err(why) if addresses.is_empty() => {
                        self.refused.insert(name.clone(), why);
                    }
                    Err(why) => drop(lacking.insert(name.clone(), why)),
                }
            }
            !addresses.is_empty()
        });
        served
    }

    /// Puts the addresses in.
    fn finish(mut self, wanted: &Desired) -> Assignment {
        let lacking = self.addresses.iter();
        let lacking = lacking.filter_map(|(name, it)| Some((name.clone(), self.lack(name, it)?)));
        let mut lacking = lacking.collect();
        let served = self.put_prefixes_on(wanted, &mut lacking);
        let all = served.iter().flat_map(|(_, it)| it).copied().collect();
        let mut desired = wanted.clone();
        for pool in desired.pools.values_mut() {
            *pool = prefix::resolve(wanted, pool, &all);
        }
        let mut displaced = BTreeSet::new();
        if self.authority == Authority::Source || !desired.pools.is_empty() {
            let mut given = BTreeSet::new();
            for (name, addresses) in &served {
                let balancer = self.desired.balancers.get(name);
                for (port, &(number, protocol)) in balancer.iter().flat_map(|it| &it.ports) {
                    let frontends = addresses.iter().map(|ip| Frontend {
                        addr: SocketAddr::new(*ip, number),
                        protocol,
                    });
                    if let Some(service) = desired.services.get_mut(port) {
                        service.frontends.extend(frontends);
                        given.extend(service.frontends.iter().copied());
                    }
                }
            }
            desired.services.change(
                |_, service| {
                    let mut fixed = service.external.union(&service.cluster);
                    fixed.any(|it| given.contains(it))
                },
                |name, service| displaced.extend(displace(name, service, &given)),
            );
            desired.services.retain(|_, it| it.protocol().is_some());
        }
        Assignment {
            lacking,
            desired,
            addresses: self.addresses,
            ledger: self.ledger,
            refused: self.refused,
            displaced,
            changes: self.changes,
        }
    }
}

/// Takes away what was given to others, and what the service itself was given.
fn displace(
    name: &ServiceName,
    service: &mut Service,
    given: &BTreeSet<Frontend>,
) -> Vec<Displaced> {
    let own = &service.frontends;
    let fixed = service.external.union(&service.cluster).copied();
    let displaced = fixed.filter(|it| given.contains(it) && !own.contains(it));
    let displaced: BTreeSet<_> = displaced.collect();
    service.external.retain(|it| !given.contains(it));
    service.cluster.retain(|it| !displaced.contains(it));
    let displaced = displaced.into_iter().map(|frontend| Displaced {
        service: name.clone(),
        frontend,
    });
    displaced.collect()
}
