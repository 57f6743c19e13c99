//! Controls the in-kernel ARP and NDP responder: the addresses it answers for and its deadline. Also
//! records the other nodes that may know a VIP's connections, so that their packets can be forwarded there.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use lb_common::{
    Addr, ArpNdpCounters, ArpNdpResponderKey, PacketTooBigRelayTargets, SOLE_CLAIM_GRACE_NS,
    Setting, config::MAX_CLAIMS, eviction::ANSWER_WAIT_TICKS,
};
use lb_linux::announce::ArpNdpCountersByVip;
use lb_model::InterfacesByVip;

use crate::{
    Datapath, ServiceMaps,
    error::Result,
    maps::{
        clock::Clock,
        diff::{changed_entries, removed_keys},
        mmap_array::MmapArray,
        shared::MapSet,
        table,
    },
};

/// The share of `CLAIMS` that the marks of sole claims may take.
const MAX_SOLE_CLAIMS: usize = MAX_CLAIMS / 4;

/// Handle to the deadline until which the BPF program answers ARP and NDP for this node's VIPs. It can be
/// moved to another thread. If several handles exist, the most recent write wins.
pub struct ArpResponderDeadline {
    map: Arc<MmapArray>,
    clock: Clock,
}

/// Reads from the `CLAIMS` map the (address, interface) pairs for which the BPF program answers ARP
/// and NDP, and the addresses that no other node can take. Removes the marks of sole claims that the
/// program has given up, because the next renewal of the deadline would revive them.
pub(super) fn read_claims(
    maps: &MapSet,
) -> Result<(BTreeSet<ArpNdpResponderKey>, BTreeSet<IpAddr>)> {
    let mut keys: BTreeSet<ArpNdpResponderKey> = maps
        .claims
        .add_map_name_to_error(maps.claims.map.keys().collect())?;
    let marks = keys.extract_if(.., |key| {
        key.ifindex == ArpNdpResponderKey::SOLE_CLAIM_IFINDEX
    });
    let deadline = maps.arp_deadline.get(0);
    let overdue = maps
        .clock
        .read_boot_time()?
        .saturating_sub(Duration::from_nanos(deadline));
    let mut sole_claims = BTreeSet::new();
    for key in marks {
        let mark: ArpNdpCounters =
            (maps.claims).add_map_name_to_error(maps.claims.map.get(&key, 0))?;
        let has_yielded = mark.requests == deadline;
        match has_yielded || overdue >= Duration::from_nanos(SOLE_CLAIM_GRACE_NS) {
            true => maps.claims.remove(&key)?,
            false => _ = sole_claims.insert(key.addr.to_ip()),
        }
    }
    Ok((keys, sole_claims))
}

// === impl Datapath ===

impl Datapath {
    /// Makes the BPF program answer ARP and NDP for exactly these addresses and interfaces, until the
    /// [`ArpResponderDeadline`] passes. Removed pairs of address and interface are no longer answered for
    /// once this returns. Unchanged pairs keep their counters.
    ///
    /// # Errors
    ///
    /// Fails if the map is full. [`crate::ServiceMaps::arp_ndp_addresses`] then returns the addresses that are answered
    /// for.
    pub fn set_arp_ndp_addresses(&mut self, claims: &InterfacesByVip) -> Result<()> {
        let desired = claims.iter().flat_map(|(&ip, interfaces)| {
            let addr = ip.into();
            let interfaces = interfaces.iter();
            interfaces.map(move |&ifindex| ArpNdpResponderKey { addr, ifindex })
        });
        let desired: BTreeSet<ArpNdpResponderKey> = desired.collect();
        let sole_claim_count = self.services.cached_map_state.sole_claims.len();
        self.prepare_map_capacity(&[(table::CLAIMS, desired.len() + sole_claim_count)])?;
        let before = self
            .services
            .cached_map_state
            .arp_ndp_responder_keys
            .clone();
        for claim in before.difference(&desired) {
            self.services.maps.claims.remove(claim)?;
            self.services
                .cached_map_state
                .arp_ndp_responder_keys
                .remove(claim);
        }
        for &claim in desired.difference(&before) {
            self.services
                .maps
                .claims
                .insert(claim, ArpNdpCounters::default())?;
            self.services
                .cached_map_state
                .arp_ndp_responder_keys
                .insert(claim);
        }
        Ok(())
    }

    /// Marks exactly these addresses as ones that no other node can take, as far as the map has room. The
    /// BPF program answers for them for another minute after the [`ArpResponderDeadline`].
    ///
    /// # Errors
    ///
    /// Fails if the map cannot grow or be written.
    pub fn set_sole_claims(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<()> {
        let before = self.services.cached_map_state.sole_claims.clone();
        let key = |&ip: &IpAddr| ArpNdpResponderKey {
            addr: ip.into(),
            ifindex: ArpNdpResponderKey::SOLE_CLAIM_IFINDEX,
        };
        for ip in before.difference(addresses) {
            self.services.maps.claims.remove(&key(ip))?;
            self.services.cached_map_state.sole_claims.remove(ip);
        }
        let addresses = addresses.iter().take(MAX_SOLE_CLAIMS);
        let claim_count = self.services.cached_map_state.arp_ndp_responder_keys.len();
        self.prepare_map_capacity(&[(table::CLAIMS, claim_count + addresses.len())])?;
        for ip in addresses.filter(|ip| !before.contains(ip)) {
            self.services
                .maps
                .claims
                .insert(key(ip), ArpNdpCounters::default())?;
            self.services.cached_map_state.sole_claims.insert(*ip);
        }
        Ok(())
    }

    /// Sets each VIP's previous owner, to which the BPF program forwards packets of unknown
    /// connections.
    ///
    /// `previous_owners` maps a VIP to the previous owner's address on a LAN shared with this node.
    /// `gained` lists the VIPs that are moving to this node now. Until the drain window ends, their
    /// connections without a flow entry are assumed to have started on the previous owner, if one
    /// is known.
    ///
    /// # Errors
    ///
    /// Fails if the map is full. [`crate::ServiceMaps::previous_vip_owners`] then returns the entries that are in
    /// effect.
    pub fn set_previous_vip_owners(
        &mut self,
        previous_owners: &BTreeMap<IpAddr, IpAddr>,
        gained: &BTreeSet<IpAddr>,
    ) -> Result<()> {
        self.prepare_map_capacity(&[(table::PREVIOUS_OWNERS, previous_owners.len())])?;
        if !gained.is_empty() {
            let maps = &self.services.maps;
            // The previous owner may forward for a moment after this node has decided.
            let last_tick = maps.clock.read_tick()?.wrapping_add(ANSWER_WAIT_TICKS + 1);
            maps.write_setting(Setting::TakeoverEnd, last_tick.into());
        }
        let (known, unknown): (BTreeSet<_>, BTreeSet<_>) = gained
            .iter()
            .partition(|ip| previous_owners.contains_key(ip));
        let addrs = |ips: BTreeSet<IpAddr>| ips.into_iter().map(Addr::from).collect();
        self.services
            .start_forwarding_to_previous_vip_owners(&addrs(known));
        self.services
            .force_flow_lookups_for_gained_vips(&addrs(unknown));
        let previous_owners = previous_owners.iter();
        let desired = previous_owners.map(|(&vip, &node)| (Addr::from(vip), Addr::from(node)));
        let before = self.services.mirrored_maps.previous_owners.entries.clone();
        // Remove old entries first, to free space in the map.
        let desired = desired.collect();
        self.services
            .mirrored_maps
            .previous_owners
            .remove_keys(removed_keys(&before, &desired))?;
        self.services
            .mirrored_maps
            .previous_owners
            .insert_changed(changed_entries(&before, &desired))?;
        Ok(())
    }

    /// Sets, for each VIP, the nodes to which the BPF program relays an ICMP "packet too big" error if
    /// this node does not know the connection that the error refers to.
    ///
    /// # Errors
    ///
    /// Fails if the map cannot grow or be written.
    pub fn set_packet_too_big_relay_targets(
        &mut self,
        relays: &BTreeMap<IpAddr, PacketTooBigRelayTargets>,
    ) -> Result<()> {
        self.prepare_map_capacity(&[(table::PATH_MTU_RELAYS, relays.len())])?;
        let desired = relays.iter().map(|(&vip, &relay)| (Addr::from(vip), relay));
        let mirror = &mut self.services.mirrored_maps.path_mtu_relays;
        let before = mirror.entries.clone();
        mirror.apply_diff(&before, &desired.collect()).map(drop)
    }
}

impl ServiceMaps {
    /// Makes the frontends on the host's own addresses take no new clients after `delay`. The programs of the next agent
    /// take them again.
    pub fn close_host_frontends_after(&self, delay: Duration) -> Result<()> {
        let last_tick = self.maps.clock.read_tick()? + crate::maps::clock::duration_to_ticks(delay);
        self.maps
            .write_setting(Setting::HostFrontendsEnd, last_tick.into());
        Ok(())
    }

    /// Returns the addresses that are marked as ones that no other node can take.
    pub const fn sole_claims(&self) -> &BTreeSet<IpAddr> {
        &self.cached_map_state.sole_claims
    }

    /// Returns the addresses and interfaces for which the BPF program answers ARP and NDP until the
    /// [`ArpResponderDeadline`] passes.
    pub fn arp_ndp_addresses(&self) -> InterfacesByVip {
        let mut claims = InterfacesByVip::new();
        for claim in &self.cached_map_state.arp_ndp_responder_keys {
            let interfaces = claims.entry(claim.addr.to_ip()).or_default();
            interfaces.insert(claim.ifindex);
        }
        claims
    }

    /// Returns the numbers of ARP or NDP requests and responses for each address and interface, since
    /// the BPF program began to answer for that pair.
    ///
    /// # Errors
    ///
    /// Fails if the map cannot be read.
    pub fn arp_ndp_counters(&self) -> Result<ArpNdpCountersByVip> {
        let mut counts = BTreeMap::new();
        for claim in &self.cached_map_state.arp_ndp_responder_keys {
            let count = self
                .maps
                .claims
                .add_map_name_to_error(self.maps.claims.map.get(claim, 0))?;
            counts.insert((claim.addr.to_ip(), claim.ifindex), count);
        }
        Ok(counts)
    }

    /// Returns each VIP's previous owner node, to which packets of unknown connections are
    /// forwarded.
    pub fn previous_vip_owners(&self) -> BTreeMap<IpAddr, IpAddr> {
        let previous_owners = self.mirrored_maps.previous_owners.entries.iter();
        previous_owners
            .map(|(vip, node)| (vip.to_ip(), node.to_ip()))
            .collect()
    }

    /// Returns a handle for reading and renewing the deadline until which the BPF program answers ARP and
    /// NDP for this node's VIPs.
    pub fn open_arp_deadline_handle(&self) -> ArpResponderDeadline {
        ArpResponderDeadline {
            map: Arc::clone(&self.maps.arp_deadline),
            clock: self.maps.clock.clone(),
        }
    }
}

// === impl ArpResponderDeadline ===

impl ArpResponderDeadline {
    /// Lets the BPF program answer ARP and NDP for `duration` from now. This deadline stays in
    /// effect after the process exits, and time spent in suspend counts towards it.
    ///
    /// # Errors
    ///
    /// Fails if the clock cannot be read.
    pub fn renew(&self, duration: Duration) -> Result<()> {
        let until = self.clock.read_boot_time()?.saturating_add(duration);
        let until = u64::try_from(until.as_nanos()).unwrap_or(u64::MAX);
        self.map.set(0, until);
        Ok(())
    }

    /// Expires the deadline, so that the BPF program stops answering ARP and NDP immediately.
    pub fn expire_now(&self) {
        self.map.set(0, 0);
    }

    /// Returns the time left until the BPF program stops answering ARP and NDP, or zero if the
    /// deadline has passed.
    ///
    /// # Errors
    ///
    /// Fails if the clock cannot be read.
    pub fn remaining(&self) -> Result<Duration> {
        let until = Duration::from_nanos(self.map.get(0));
        Ok(until.saturating_sub(self.clock.read_boot_time()?))
    }

    /// Returns the time since the BPF program stopped answering ARP and NDP because its deadline passed.
    /// It is zero if no deadline is set.
    ///
    /// # Errors
    ///
    /// Fails if the clock cannot be read.
    pub fn time_since_expiry(&self) -> Result<Duration> {
        match self.map.get(0) {
            0 => Ok(Duration::ZERO),
            until => Ok(self
                .clock
                .read_boot_time()?
                .saturating_sub(Duration::from_nanos(until))),
        }
    }
}
