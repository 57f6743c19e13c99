//! What spares packets a lookup: addresses that concern nobody here, frontends and
//! interfaces by short keys, and next hops while the network stays as it is.

use imbl::OrdMap;
use lb_common::{
    Addr, AddressUse, Device, Frontend, Hook, Near, NearFrontend, filter, flow,
    frontend_cache::Place, reply_filter,
};

use super::{
    Datapath, Result,
    diff::{Change, differing},
    maps_dir,
    mmap_array::Words,
};
use crate::compile::image::MapImage;

impl Datapath {
    /// Lets packets of these addresses through to the lookups, beside those that are let through
    /// already: before anything is known of them.
    pub(super) fn open_filter(&mut self, Change { before, image }: &Change<'_>) {
        // The first interface without native XDP needs the addresses of all local backends at TC.
        let all_anew = tc_is_first(image.devices.values()) && !tc_is_first(before.devices.values());
        let addresses = match all_anew {
            true => differing(&OrdMap::new(), &image.addresses),
            false => differing(&before.addresses, &image.addresses),
        };
        let primaries = differing(&before.primaries, &image.primaries);
        let uses = addresses.iter().map(|(addr, usage)| (addr, *usage));
        let backends = primaries.iter().map(|(backend, _)| backend);
        for (index, bit) in places(uses, backends, tc_is_first(image.devices.values())) {
            let word = self.maps.filter.get(index);
            self.maps.filter.set(index, word | bit);
        }
        // What goes is let through for a moment more, and looked up in vain.
        self.live.filter_is_wide = true;
    }

    /// Lets those through alone of which anything is known.
    pub(super) fn close_filter(&mut self) {
        if !std::mem::take(&mut self.live.filter_is_wide) {
            return;
        }
        let mut words = vec![0; filter::LEN];
        let uses = self.maps.addresses.live.iter();
        let uses = uses.map(|(addr, usage)| (addr, *usage));
        let backends = self.maps.primaries.live.keys();
        let devices = self.maps.devices.live.values();
        for (index, bit) in places(uses, backends, tc_is_first(devices)) {
            words[index] |= bit;
        }
        self.maps.filter.fill(&words);
    }

    /// Has the frontends that are known found by their short keys; where an `image` is to follow,
    /// only those that it has the same of.
    pub(super) fn set_near_frontends(&mut self, image: Option<&MapImage>) {
        let mut near = vec![NearFrontend::default().0; NearFrontend::LEN];
        for (frontend, &entry) in &self.maps.frontends.live {
            if image.is_none_or(|it| it.frontends.get(frontend) == Some(&entry)) {
                let place = Place::new(frontend);
                let mut shared = NearFrontend(near[place.index as usize]);
                shared.add(&place, entry);
                near[place.index as usize] = shared.0;
            }
        }
        // In whichever order: nobody takes the entry of one for that of another's key, see
        // `near::Place`.
        self.maps.near_frontends.fill(near.as_flattened());
    }

    /// Says of the interfaces that are known what most frames ask.
    pub(super) fn set_near(&mut self) {
        let mut words = [0; Near::LEN];
        for (&ifindex, device) in &self.maps.devices.live {
            words[ifindex as usize % Near::LEN] = Near::new(ifindex, device).0;
        }
        self.maps.near.fill(&words);
    }

    /// Has the addresses that `nat` flows will come from found by flows' cells, as far as no other
    /// one stands in their place: that one may have flows yet.
    pub(super) fn set_near_sources(&self, image: &MapImage) {
        let devices = image.devices.values();
        for source in devices.flat_map(|it| [it.snat_v4, it.snat_v6]) {
            let place = 2 * usize::from(flow::source(&source.addr));
            let [a, b, c, d] = source.addr.words().map(u64::from);
            let words = [a | b << 32, c | d << 32];
            let free = (0..2).all(|word| self.maps.near_sources.get(place + word) == 0);
            for (word, &value) in words.iter().enumerate().filter(|_| free) {
                self.maps.near_sources.set(place + word, value);
            }
        }
    }

    /// Has records of all replies looked for until the next sweep: an earlier agent may have
    /// hashed them by another seed.
    pub(super) fn doubt_replies(&self) -> Result<()> {
        let words = Words::open(&maps_dir(&self.options.pin_dir), "EXCEPTIONS")?;
        let noted = [reply_filter::noted(0); size_of::<u64>()];
        let noted = u64::from_ne_bytes(noted);
        words.fill(&vec![noted; reply_filter::LEN / size_of::<u64>()]);
        Ok(())
    }

    /// Has next hops looked up anew: routes, neighbours or interfaces may be others now.
    pub fn forget_hops(&mut self) {
        let epoch = &self.maps.epoch;
        epoch.set(0, epoch.get(0).wrapping_add(1));
    }
}

/// Whether TC ingress of some interface sees first what clients send to backends themselves.
fn tc_is_first<'a>(mut devices: impl Iterator<Item = &'a Device>) -> bool {
    devices.any(|it| it.xdp_redirect == 0)
}

/// Where packets are let through that concern these addresses, and these backends' replies.
fn places<'a>(
    addresses: impl Iterator<Item = (&'a Addr, AddressUse)>,
    primaries: impl Iterator<Item = &'a Frontend>,
    tc_is_first: bool,
) -> impl Iterator<Item = (usize, u64)> {
    let coming = addresses.flat_map(move |(addr, usage)| {
        let client = tc_is_first || usage != AddressUse::LOCAL_BACKEND;
        let client = client.then_some((Hook::TcIngress, addr));
        [Some((Hook::Xdp, addr)), client]
    });
    let going = primaries.map(|it| Some((Hook::TcEgress, &it.addr)));
    coming.chain(going).flatten().map(|(hook, addr)| {
        let (index, bit) = filter::place(hook, addr);
        (index as usize, bit)
    })
}
