//! Which addresses a balancer may have, and which one it gets.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kube_core::SelectorExt;
use lb_common::Family;
use lb_model::{AddressRange, Balancer, BalancerName, Desired, Pool, ServiceAllocation};

use super::{Refusal, dhcp, in_use::Holdings};

/// What was found: addresses and the pool that they are of.
pub(super) type Choice = (BTreeSet<IpAddr>, String);

/// What a balancer takes that does not say of which families it is.
const EITHER: [Family; 2] = [Family::V4, Family::V6];

/// Chooses addresses for balancers.
pub(super) struct Chooser<'a> {
    desired: &'a Desired,
    /// Up to where each range is known to be used up for who shares with nobody.
    used_up: BTreeMap<AddressRange, IpAddr>,
}

impl<'a> Chooser<'a> {
    pub(super) fn new(desired: &'a Desired) -> Self {
        Self {
            desired,
            used_up: BTreeMap::new(),
        }
    }

    /// What a balancer that has these addresses may keep of them, and the pool of the first one: what
    /// becomes of one family is no matter of the other.
    pub(super) fn kept(
        &self,
        name: &BalancerName,
        balancer: &Balancer,
        addresses: &BTreeSet<IpAddr>,
        holdings: &Holdings<'_>,
    ) -> Result<Choice, Refusal> {
        let mut kept = BTreeMap::new();
        let mut why = Refusal::NoPool;
        for &ip in addresses {
            match self.usable(name, balancer, ip, holdings) {
                Ok(pool) => drop(kept.entry(Family::of(ip)).or_insert((ip, pool))),
                Err(refusal) => why = refusal,
            }
        }
        let order = balancer.families.iter().chain(&EITHER);
        let first = order.into_iter().find_map(|family| kept.get(family));
        let pool = first.map(|(_, pool)| (*pool).clone()).ok_or(why)?;
        Ok((kept.into_values().map(|(ip, _)| ip).collect(), pool))
    }

    /// The same for one that it had, and that may be others' by now: external and cluster IPs that
    /// were there before are not given away. What it had because it asked for the pool counts no more.
    pub(super) fn kept_once(
        &self,
        name: &BalancerName,
        balancer: &Balancer,
        addresses: &BTreeSet<IpAddr>,
        holdings: &Holdings<'_>,
    ) -> Result<Choice, Refusal> {
        let fixed = |ip: &&IpAddr| holdings.fixed(balancer, **ip).is_none();
        let free = addresses.iter().filter(fixed).copied().collect();
        let (addresses, pool) = self.kept(name, balancer, &free, holdings)?;
        let asks = balancer.pool.is_some() || !balancer.requested.is_empty();
        let given = !balancer.given.is_empty();
        let unasked = self.desired.pools.get(&pool);
        match unasked.is_some_and(|it| it.auto_assign) || asks || given {
            true => Ok((addresses, pool)),
            false => Err(Refusal::NotAsked(pool)),
        }
    }

    /// Whether a balancer may have one address beside what others hold, and the pool that it is of.
    fn usable(
        &self,
        name: &BalancerName,
        balancer: &Balancer,
        ip: IpAddr,
        holdings: &Holdings<'_>,
    ) -> Result<&'a String, Refusal> {
        if !balancer.families.is_empty() && !balancer.families.contains(&Family::of(ip)) {
            return Err(Refusal::Families(format!(
                "{ip} is of a family that the Service does not have"
            )));
        }
        if !balancer.requested.is_empty() && !balancer.requested.contains(&ip) {
            return Err(Refusal::OtherRequest);
        }
        let mut pools = self.desired.pools.iter();
        let found = pools.find(|(_, pool)| pool.contains(ip));
        let (pool_name, pool) = found.ok_or(Refusal::NotInPool(ip))?;
        if pool.avoid_buggy_ips && is_buggy(ip) {
            let pool = pool_name.clone();
            return Err(Refusal::Buggy { ip, pool });
        }
        if let Some(why) = self.desired.unusable.get(&ip) {
            let why = why.clone();
            return Err(Refusal::Unusable { ip, why });
        }
        if let Some(asked) = balancer.pool.as_ref().filter(|asked| *asked != pool_name) {
            return Err(Refusal::OtherPool {
                ip,
                pool: asked.clone(),
                asked: pool_name.clone(),
            });
        }
        if !is_for(pool, balancer) {
            return Err(Refusal::NotForIt(pool_name.clone()));
        }
        let lease = dhcp::objection(self.desired, (pool_name, pool), name, balancer, ip);
        let company = lease.or_else(|| holdings.company(name, balancer, ip));
        match company.or_else(|| holdings.circle(balancer, ip)) {
            None => Ok(pool_name),
            Some(refusal) => Err(refusal),
        }
    }

    /// Whether a balancer may have all that it asks for.
    fn requested(
        &self,
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Result<Choice, Refusal> {
        let addresses: BTreeSet<IpAddr> = balancer.requested.iter().copied().collect();
        families(balancer, &addresses)?;
        let mut of: Option<&String> = None;
        for &ip in &addresses {
            let pool = self.usable(name, balancer, ip, holdings)?;
            if let Some(refusal) = holdings.fixed(balancer, ip) {
                return Err(refusal);
            }
            if let Some(other) = of.filter(|other| *other != pool) {
                return Err(Refusal::TwoPools(other.clone(), pool.clone()));
            }
            of = Some(pool);
        }
        let pool = of.ok_or(Refusal::NoPool)?.clone();
        Ok((addresses, pool))
    }

    /// Finds addresses for a balancer that has none.
    pub(super) fn choose(
        &mut self,
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Result<Choice, Refusal> {
        if !balancer.requested.is_empty() {
            return self.requested(name, balancer, holdings);
        }
        let mut pools = self.candidates(balancer)?;
        if let Some(pool) = self.by_dhcp(balancer) {
            // A lease takes a moment, which is no reason to take the next pool.
            self.leased(pool, name, balancer, holdings)?;
            pools = vec![pool];
        }
        let pinned = |pool: &&'a String| !rank(self.desired.pools[*pool].allocation.as_ref()).0;
        let (pinned, open): (Vec<_>, Vec<_>) = pools.iter().copied().partition(pinned);
        // Where others are of its key, they share.
        let shared = pools.iter().copied();
        let shared = shared.filter(|pool| self.shared(pool, name, balancer, holdings).is_some());
        let shared: Vec<_> = shared.collect();
        for group in [shared, pinned, open] {
            if let Some(found) = self.of_group(&group, name, balancer, holdings) {
                return Ok(found);
            }
        }
        let needed = &balancer.families;
        let joined = match needed.len() > 1 && !balancer.one_family_will_do {
            true => " and ",
            false => " or ",
        };
        let needed = if needed.is_empty() {
            &EITHER[..]
        } else {
            needed
        };
        let families: Vec<_> = needed.iter().map(|it| it.name()).collect();
        let families = families.join(joined);
        let in_use = pools.iter().any(|pool| {
            let ranges = self.desired.pools[*pool].ranges.iter();
            let mut ranges = ranges.filter(|range| needed.contains(&Family::of(range.first)));
            ranges.any(|range| holdings.is_any_held(range))
        });
        let pools: Vec<_> = pools.into_iter().map(String::as_str).collect();
        let pools = pools.join(" or ");
        Err(match in_use {
            true => Refusal::Exhausted { pools, families },
            false => Refusal::Barren { pools, families },
        })
    }

    /// The first pool with IPv4 addresses for a balancer, if that one takes them by DHCP.
    pub(super) fn by_dhcp(&self, balancer: &Balancer) -> Option<&'a String> {
        let pools = &self.desired.pools;
        let mut all = self.candidates(balancer).ok()?.into_iter();
        let first = all.find(|it| pools[*it].ranges.iter().any(|it| it.first.is_ipv4()))?;
        (pools[first].dhcp.is_some() && balancer.families != [Family::V6]).then_some(first)
    }

    /// The address of a balancer's lease, if it may have that.
    fn leased(
        &self,
        pool: &str,
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Result<IpAddr, Refusal> {
        let ip = dhcp::leased(self.desired, pool, name, balancer)?;
        self.usable(name, balancer, ip, holdings)?;
        holdings.fixed(balancer, ip).map_or(Ok(ip), Err)
    }

    /// Finds addresses in some of the pools: all that the balancer needs in one of them, rather than
    /// less in an earlier one.
    fn of_group(
        &mut self,
        pools: &[&'a String],
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Option<Choice> {
        let needed = &balancer.families;
        for pool in pools.iter().filter(|_| !needed.is_empty()) {
            let found = needed
                .iter()
                .map_while(|family| self.first(pool, *family, name, balancer, holdings));
            let found: BTreeSet<IpAddr> = found.collect();
            if found.len() == needed.len() {
                return Some((found, (*pool).clone()));
            }
        }
        let mut one = |pool: &String, family: Family| {
            let ip = self.first(pool, family, name, balancer, holdings)?;
            Some((BTreeSet::from([ip]), pool.clone()))
        };
        if needed.is_empty() {
            let mut each = pools.iter().flat_map(|pool| EITHER.map(|it| (pool, it)));
            each.find_map(|(pool, family)| one(pool, family))
        } else if balancer.one_family_will_do {
            let mut each = needed
                .iter()
                .flat_map(|it| pools.iter().map(move |pool| (pool, it)));
            each.find_map(|(pool, family)| one(pool, *family))
        } else {
            None
        }
    }

    /// The other address of a balancer that takes one of each family and has one.
    pub(super) fn second(
        &mut self,
        name: &BalancerName,
        balancer: &Balancer,
        (addresses, pool): (&BTreeSet<IpAddr>, &String),
        holdings: &Holdings<'_>,
    ) -> Option<IpAddr> {
        let missing = missing(balancer, addresses).next()?;
        if balancer.requested.is_empty() {
            return self.first(pool, missing, name, balancer, holdings);
        }
        let mut asked = balancer.requested.iter();
        let asked = *asked.find(|ip| Family::of(**ip) == missing)?;
        let usable = self.usable(name, balancer, asked, holdings).is_ok();
        (usable && holdings.fixed(balancer, asked).is_none()).then_some(asked)
    }

    /// An address of a pool that a balancer may share by its key.
    fn shared(
        &self,
        pool: &String,
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Option<IpAddr> {
        let ranges = self.desired.pools.get(pool)?.ranges.iter();
        let mut ranges = ranges.filter(|range| {
            let families = &balancer.families;
            families.is_empty() || families.contains(&Family::of(range.first))
        });
        ranges.find_map(|range| holdings.shared(name, balancer, range))
    }

    /// The pools that a balancer may take from, in the order in which it does: the one
    /// that it asks for; else those for it in particular by priority, then the others.
    fn candidates(&self, balancer: &Balancer) -> Result<Vec<&'a String>, Refusal> {
        let pools = &self.desired.pools;
        if let Some(asked) = &balancer.pool {
            let found = pools.get_key_value(asked);
            let (name, pool) = found.ok_or_else(|| Refusal::UnknownPool(asked.clone()))?;
            if !is_for(pool, balancer) {
                return Err(Refusal::NotForIt(asked.clone()));
            }
            return Ok(vec![name]);
        }
        let open = pools
            .iter()
            .filter(|(_, pool)| pool.auto_assign && is_for(pool, balancer));
        let mut open: Vec<_> = open
            .map(|(name, pool)| (rank(pool.allocation.as_ref()), name))
            .collect();
        open.sort();
        if open.is_empty() {
            return Err(Refusal::NoPool);
        }
        Ok(open.into_iter().map(|(_, name)| name).collect())
    }

    /// The first address of a family in a pool that a balancer may have.
    fn first(
        &mut self,
        pool: &String,
        family: Family,
        name: &BalancerName,
        balancer: &Balancer,
        holdings: &Holdings<'_>,
    ) -> Option<IpAddr> {
        let (pool_name, pool) = self.desired.pools.get_key_value(pool)?;
        if pool.dhcp.is_some() && family == Family::V4 {
            return self.leased(pool_name, name, balancer, holdings).ok();
        }
        let ranges = pool.ranges.iter();
        let ranges: Vec<_> = ranges
            .filter(|range| Family::of(range.first) == family)
            .collect();
        let mut all = ranges.iter();
        if let Some(ip) = all.find_map(|range| holdings.shared(name, balancer, range)) {
            return Some(ip);
        }
        for range in ranges {
            let begin = match self.used_up.get(range) {
                Some(last) => match next(*last, range.last) {
                    Some(ip) => ip,
                    None => continue,
                },
                None => range.first,
            };
            // Only a run of used addresses from the start on need not be looked at again.
            let mut run = true;
            let mut at = Some(begin);
            while let Some(ip) = at {
                at = next(ip, range.last);
                if pool.avoid_buggy_ips && is_buggy(ip) || holdings.is_avoided(ip) {
                    continue;
                }
                if holdings.is_held(ip) {
                    if run {
                        self.used_up.insert(*range, ip);
                    }
                    continue;
                }
                run = false;
                if holdings.circle(balancer, ip).is_none() {
                    return Some(ip);
                }
            }
        }
        None
    }
}

/// Whether a balancer of these families may have these addresses and no others.
fn families(balancer: &Balancer, addresses: &BTreeSet<IpAddr>) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    for &ip in addresses {
        let family = Family::of(ip);
        if !seen.insert(family) {
            return Err(Refusal::Families(format!(
                "{ip} is a second {family} address"
            )));
        }
        if !balancer.families.is_empty() && !balancer.families.contains(&family) {
            return Err(Refusal::Families(format!(
                "{ip} is of a family that the Service does not have"
            )));
        }
    }
    match missing(balancer, addresses).next() {
        Some(family) if !balancer.one_family_will_do => Err(Refusal::OneFamily(family)),
        _ => Ok(()),
    }
}

/// The families that a balancer wants addresses of and has none of.
pub(super) fn missing(
    balancer: &Balancer,
    addresses: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = Family> {
    let has: BTreeSet<_> = addresses.iter().map(|ip| Family::of(*ip)).collect();
    let wanted = balancer.families.iter().copied();
    wanted.filter(move |family| !has.contains(family))
}

/// Whether a pool is for this balancer: of its namespaces (any of both lists), and of any
/// of its labels.
fn is_for(pool: &Pool, balancer: &Balancer) -> bool {
    let Some(ServiceAllocation {
        priority: _,
        namespaces,
        namespace_selectors,
        service_selectors,
    }) = &pool.allocation
    else {
        return true;
    };
    let labels = &balancer.namespace_labels;
    let everywhere = namespaces.is_empty() && namespace_selectors.is_empty();
    let here = everywhere
        || namespaces.contains(&balancer.namespace)
        || namespace_selectors.iter().any(|it| it.matches(labels));
    let mut selectors = service_selectors.iter();
    here && (service_selectors.is_empty() || selectors.any(|it| it.matches(&balancer.labels)))
}

/// Where a pool comes among those that a balancer takes from: pools for somebody in
/// particular first, the lowest priority first of those and 0 last.
fn rank(allocation: Option<&ServiceAllocation>) -> (bool, bool, u32) {
    match allocation {
        Some(it) => (false, it.priority == 0, it.priority),
        None => (true, false, 0),
    }
}

/// Whether careless routers take it for the address of a network or for its broadcast.
pub(super) fn is_buggy(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => matches!(ip.octets()[3], 0 | 255),
        IpAddr::V6(_) => false,
    }
}

/// The address after one, up to `last`.
fn next(ip: IpAddr, last: IpAddr) -> Option<IpAddr> {
    if ip >= last {
        return None;
    }
    match ip {
        IpAddr::V4(ip) => ip.to_bits().checked_add(1).map(|it| IpAddr::V4(it.into())),
        IpAddr::V6(ip) => ip.to_bits().checked_add(1).map(|it| IpAddr::V6(it.into())),
    }
}
