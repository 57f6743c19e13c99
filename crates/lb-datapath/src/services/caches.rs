//! Maintains the filters and caches that save the fast path a map lookup: the address and reply
//! filters, and the caches of frontends, devices, SNAT addresses and next hops.

use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, Backend, CachedDevice, CachedFrontend, Device, Frontend, Hook,
    NodePortState, Setting, device::DeviceFlags, filter, flow, frontend_cache::FrontendCacheKey,
    peer_probe,
};
use lb_compile::image::MapImage;

use crate::{
    ServiceMaps,
    maps::diff::{MapContentsChange, changed_entries},
};

impl ServiceMaps {
    /// Makes the program on `lo` look for flows among the packets to localhost, if one of these backends or
    /// frontends can have such a flow. That lasts while this agent runs, because flows outlive their services.
    pub(crate) fn enable_translation_on_localhost_for<'a>(
        &self,
        backends: impl IntoIterator<Item = &'a Backend>,
        frontends: impl IntoIterator<Item = &'a NodePortState>,
    ) {
        let mut sources = backends.into_iter().filter_map(Backend::own_snat_addr);
        if sources.any(|source| source.to_ip().is_loopback())
            || (frontends.into_iter()).any(|state| *state == NodePortState::LOOPBACK)
        {
            self.maps.write_setting(Setting::TranslatesLocalhost, 1);
        }
    }

    /// Adds new and changed addresses to the Bloom filter by which the fast path recognises Naru's
    /// addresses. It clears no bits. Call it before the addresses are written to the other maps.
    pub(super) fn add_to_address_filter(
        &mut self,
        MapContentsChange {
            before,
            desired: image,
        }: &MapContentsChange<'_>,
    ) {
        // The first interface without native XDP needs the addresses of all local backends at TC.
        let needs_all_addresses = any_device_lacks_native_xdp(image.devices.values())
            && !any_device_lacks_native_xdp(before.devices.values());
        let addresses = match needs_all_addresses {
            true => changed_entries(&OrdMap::new(), &image.addresses),
            false => changed_entries(&before.addresses, &image.addresses),
        };
        let local_backends = changed_entries(&before.local_backends, &image.local_backends);
        let uses = addresses.iter().map(|(addr, usage)| (addr, *usage));
        let backends = local_backends.iter().map(|(backend, _)| backend);
        for (index, bit) in address_filter_bits(
            uses,
            backends,
            any_device_lacks_native_xdp(image.devices.values()),
        ) {
            let word = self.maps.address_filter.get(index);
            self.maps.address_filter.set(index, word | bit);
        }
        // Bits of removed addresses stay set for a moment, which only costs a needless lookup.
        self.cached_map_state.address_filter_needs_rebuild = true;
    }

    /// Rebuilds the fast path's Bloom filter of addresses from the current addresses, if it may contain
    /// bits of removed ones.
    pub(crate) fn rebuild_address_filter_if_stale(&mut self) {
        if !std::mem::take(&mut self.cached_map_state.address_filter_needs_rebuild) {
            return;
        }
        let mut words = vec![0; filter::LEN];
        let uses = self.mirrored_maps.addresses.entries.iter();
        let uses = uses.map(|(addr, usage)| (addr, *usage));
        let backends = self.mirrored_maps.local_backends.entries.keys();
        let devices = self.mirrored_maps.devices.entries.values();
        for (index, bit) in
            address_filter_bits(uses, backends, any_device_lacks_native_xdp(devices))
        {
            words[index] |= bit;
        }
        self.maps.address_filter.copy_from_slice(&words);
    }

    /// Rebuilds the frontend cache from the current frontends with a single port. If `image` is about
    /// to be applied, caches only the frontends that it leaves unchanged.
    pub(crate) fn rebuild_frontend_cache(&mut self, image: Option<&MapImage>) {
        let mut cache = vec![CachedFrontend::default().0; CachedFrontend::LEN];
        for (frontend, &entry) in &self.mirrored_maps.frontends.entries {
            let is_unchanged =
                image.is_none_or(|image| image.frontends.get(frontend) == Some(&entry));
            if is_unchanged && !frontend.is_range() {
                let cache_key = FrontendCacheKey::new(frontend);
                let mut cached = CachedFrontend(cache[cache_key.cache_index as usize]);
                cached.insert(&cache_key, entry);
                cache[cache_key.cache_index as usize] = cached.0;
            }
        }
        // The write order does not matter, because the fingerprint prevents a reader from pairing
        // one frontend's key with another's value. See `FrontendCacheKey`.
        self.maps
            .frontend_cache
            .copy_from_slice(cache.as_flattened());
    }

    /// Rebuilds the fast path's device cache from the current devices.
    pub(crate) fn rebuild_device_cache(&mut self) {
        let (mut words, mut side_interfaces) = ([0; CachedDevice::LEN], 0);
        for (&ifindex, device) in &self.mirrored_maps.devices.entries {
            words[ifindex as usize % CachedDevice::LEN] = CachedDevice::new(ifindex, device).0;
            let is_side = device.flags.contains(DeviceFlags::SIDE);
            side_interfaces |= u64::from(is_side) << (ifindex % u64::BITS);
        }
        self.maps
            .write_setting(Setting::SideInterfaces, side_interfaces);
        self.maps.device_cache.copy_from_slice(&words);
    }

    /// Adds the SNAT addresses of `image` to the cache that flow entries refer to by index. An
    /// occupied cache entry is never overwritten, because existing flows may still use it.
    pub(super) fn cache_snat_addresses(
        &self,
        MapContentsChange {
            before,
            desired: image,
        }: &MapContentsChange<'_>,
    ) {
        let devices = image.devices.values();
        let device_addresses =
            devices.flat_map(|device| [device.snat_v4.addr, device.snat_v6.addr]);
        let changed = changed_entries(&before.addresses, &image.addresses).into_iter();
        let vips = changed
            .filter_map(|(addr, roles)| roles.contains(AddressRoles::VIP_SNAT).then_some(addr));
        let backends = changed_entries(&before.backends, &image.backends).into_iter();
        let route_sources = backends.filter_map(|(_, backend)| backend.find_route_source());
        for addr in device_addresses.chain(vips).chain(route_sources) {
            let (offset, words) = snat_cache_offset_and_words(&addr);
            let free = (0..2).all(|word| self.maps.snat_addrs.get(offset + word) == 0);
            for (word, &value) in words.iter().enumerate().filter(|_| free) {
                self.maps.snat_addrs.set(offset + word, value);
            }
        }
    }

    /// Invalidates the next-hop caches and the cache of the host's connections. Call it when routes,
    /// neighbours or interfaces may have changed.
    pub fn invalidate_next_hops(&mut self) {
        let epoch = self.maps.read_setting(Setting::NextHopEpoch);
        self.maps
            .write_setting(Setting::NextHopEpoch, epoch.wrapping_add(1));
    }
}

/// Returns the position of an address in the SNAT address cache, in 64-bit words, and the words
/// that represent the address there.
pub(crate) fn snat_cache_offset_and_words(addr: &Addr) -> (usize, [u64; 2]) {
    let [a, b, c, d] = addr.words().map(u64::from);
    let offset = 2 * usize::from(flow::snat_addr_cache_index(addr));
    (offset, [a | b << 32, c | d << 32])
}

/// Returns whether any interface lacks native XDP. On such an interface, TC ingress must handle
/// packets sent to a backend's own address.
fn any_device_lacks_native_xdp<'a>(mut devices: impl Iterator<Item = &'a Device>) -> bool {
    devices.any(|device| device.has_native_xdp == 0)
}

/// Returns the bits to set in the fast path's Bloom filter of addresses, as word index and mask, so
/// that it matches packets to `addresses` and replies from the backends in `local_backends`.
fn address_filter_bits<'a>(
    addresses: impl Iterator<Item = (&'a Addr, AddressRoles)>,
    local_backends: impl Iterator<Item = &'a Frontend>,
    lacks_native_xdp: bool,
) -> impl Iterator<Item = (usize, u64)> {
    let inbound = addresses.flat_map(move |(addr, usage)| {
        let needs_tc_ingress = lacks_native_xdp || usage != AddressRoles::LOCAL_BACKEND;
        let tc_ingress = needs_tc_ingress.then_some((Hook::TcIngress, addr));
        [Some((Hook::Xdp, addr)), tc_ingress]
    });
    let outbound = local_backends.map(|backend| Some((Hook::TcEgress, &backend.addr)));
    let entries = inbound
        .chain(outbound)
        .flatten()
        .map(|(hook, addr)| (hook, *addr));
    let probe_replies = peer_probe::DUMMY_SOURCES.map(|ip| (Hook::TcIngress, Addr::from(ip)));
    entries.chain(probe_replies).map(|(hook, addr)| {
        let (index, bit) = filter::bloom_filter_word_and_mask(hook, &addr);
        (index as usize, bit)
    })
}
