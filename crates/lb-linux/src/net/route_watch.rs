//! Selects the route notifications that matter: those whose prefix contains a watched destination.
//!
//! A router with a full table changes routes all the time. A socket filter discards most of these
//! notifications in the kernel, where they cause no wake-up and cannot overflow the socket. The
//! filter is coarse, so the notifications that pass it are checked again.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use ipnet::IpNet;
use nix::libc::{RTA_DST, RTM_DELROUTE, RTM_NEWROUTE, SKF_AD_NLATTR, SKF_AD_OFF};
use socket2::{SockFilter, Socket};

/// The maximum number of address ranges in the socket filter, which has to fit into the socket's
/// option memory (20 kB before Linux 6.9).
const MAX_FILTER_RANGES: usize = 64;
/// The mask of the bits that the socket filter ignores in the first 32 bits of an address. A new pod in
/// a known subnet then needs no new filter.
const IGNORED_ADDRESS_BITS: u32 = 0xff;

/// An inclusive range of the first 32 bits of IPv4 and IPv6 addresses.
type AddressPrefixRange = (u32, u32);

/// The destination addresses whose route changes are reported. A netlink client and its event
/// subscriptions share this set.
#[derive(Clone, Default)]
pub(super) struct RouteWatch(Arc<Mutex<WatchedDestinations>>);

#[derive(Default)]
struct WatchedDestinations {
    destinations: BTreeSet<IpAddr>,
    /// The ranges of address prefixes whose route notifications the socket filter accepts. They are
    /// sorted and disjoint, and cover every destination that has ever been watched.
    socket_filter_address_ranges: Vec<AddressPrefixRange>,
    filtered_sockets: Vec<Weak<Socket>>,
}

impl RouteWatch {
    /// Attaches a socket filter to `socket` that drops the notifications about routes to unwatched
    /// destinations. The filter is updated as destinations are added.
    pub(super) fn attach_route_filter_to_socket(&self, socket: &Arc<Socket>) -> io::Result<()> {
        let mut watched = self.lock();
        let sockets = &mut watched.filtered_sockets;
        sockets.retain(|socket| socket.strong_count() > 0);
        sockets.push(Arc::downgrade(socket));
        socket.attach_filter(&build_socket_filter(&watched.socket_filter_address_ranges))
    }

    /// Starts reporting changes of the routes to `destinations`. To miss no change, call it before their
    /// routes are looked up.
    pub(super) fn add_destinations(&self, destinations: &[IpAddr]) -> io::Result<()> {
        let mut watched = self.lock();
        watched.destinations.extend(destinations);
        let words = destinations.iter().copied().map(first_32_bits);
        let uncovered =
            words.filter(|word| !is_in_any_range(&watched.socket_filter_address_ranges, *word));
        let mut ranges: Vec<AddressPrefixRange> = uncovered
            .map(|word| (word & !IGNORED_ADDRESS_BITS, word | IGNORED_ADDRESS_BITS))
            .collect();
        if ranges.is_empty() {
            return Ok(());
        }
        ranges.extend(&watched.socket_filter_address_ranges);
        let ranges = merge_closest_ranges(ranges);
        let filter = build_socket_filter(&ranges);
        for socket in watched.filtered_sockets.iter().filter_map(Weak::upgrade) {
            socket.attach_filter(&filter)?;
        }
        watched.socket_filter_address_ranges = ranges;
        Ok(())
    }

    pub(super) fn clear_destinations(&self) {
        self.lock().destinations.clear();
    }

    pub(super) fn count_destinations(&self) -> usize {
        self.lock().destinations.len()
    }

    /// Whether a route for `prefix` can change the route to a watched destination.
    pub(super) fn has_watched_destination_in_prefix(&self, prefix: IpNet) -> bool {
        let addresses = prefix.network()..=prefix.broadcast();
        self.lock().destinations.range(addresses).next().is_some()
    }

    fn lock(&self) -> MutexGuard<'_, WatchedDestinations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn first_32_bits(ip: IpAddr) -> u32 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => (ip.to_bits() >> 96) as u32,
    }
}

fn is_in_any_range(ranges: &[AddressPrefixRange], word: u32) -> bool {
    let candidate = ranges.partition_point(|&(_, last)| last < word);
    ranges.get(candidate).is_some_and(|range| range.0 <= word)
}

/// Sorts the address ranges, and merges those that are closest to each other until at most
/// [`MAX_FILTER_RANGES`] remain. Any two of `ranges` must be disjoint or equal.
fn merge_closest_ranges(mut ranges: Vec<AddressPrefixRange>) -> Vec<AddressPrefixRange> {
    ranges.sort_unstable();
    ranges.dedup();
    let mut starts_after_gap: Vec<usize> = (1..ranges.len()).collect();
    starts_after_gap.sort_by_key(|&index| ranges[index].0 - ranges[index - 1].1);
    let widest = starts_after_gap.into_iter().rev();
    let kept_gaps: BTreeSet<usize> = widest.take(MAX_FILTER_RANGES - 1).collect();
    let mut merged: Vec<AddressPrefixRange> = Vec::new();
    for (index, range) in ranges.into_iter().enumerate() {
        match merged.last_mut() {
            Some(previous) if !kept_gaps.contains(&index) => previous.1 = range.1,
            _ => merged.push(range),
        }
    }
    merged
}

/// Builds a classic BPF filter that drops a route notification unless its prefix overlaps one of
/// `ranges`. It accepts all other messages.
fn build_socket_filter(ranges: &[AddressPrefixRange]) -> Vec<SockFilter> {
    let statement = |code, operand| SockFilter::new(code, 0, 0, operand);
    let jump = SockFilter::new;
    let accept = || statement(0x06, u32::MAX);
    // The filter loads halfwords in network byte order, but netlink uses the host's.
    let message_type = |kind: u16| u32::from(kind.to_be());
    let mut filter = vec![
        // ldh [nlmsg_type]; accept unless it is a route
        statement(0x28, 4),
        jump(0x15, 2, 0, message_type(RTM_NEWROUTE)),
        jump(0x15, 1, 0, message_type(RTM_DELROUTE)),
        accept(),
        // Find RTA_DST after the two headers. A default route has none.
        statement(0x00, 28),
        statement(0x01, RTA_DST.into()),
        statement(0x20, (SKF_AD_OFF + SKF_AD_NLATTR) as u32),
        jump(0x15, 0, 1, 0),
        accept(),
        // M[0] = M[1] = the first word of the prefix
        statement(0x07, 0),
        statement(0x40, 4),
        statement(0x02, 0),
        statement(0x02, 1),
        // if rtm_dst_len < 32: M[1] |= 0xffffffff >> rtm_dst_len
        statement(0x30, 17),
        jump(0x35, 6, 0, 32),
        statement(0x07, 0),
        statement(0x00, u32::MAX),
        statement(0x7c, 0),
        statement(0x61, 0),
        statement(0x4c, 0),
        statement(0x02, 1),
    ];
    for &(first, last) in ranges {
        filter.extend([
            // accept if M[1] >= first && M[0] <= last
            statement(0x60, 1),
            jump(0x35, 0, 3, first),
            statement(0x60, 0),
            jump(0x25, 1, 0, last),
            accept(),
        ]);
    }
    filter.push(statement(0x06, 0));
    filter
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_filter_ranges_stay_few_and_cover_every_destination(
            batches in vec(vec(any::<IpAddr>(), 0..80), 1..5),
        ) {
            let watch = RouteWatch::default();
            for batch in &batches {
                watch.add_destinations(batch).unwrap();
            }
            let ranges = watch.lock().socket_filter_address_ranges.clone();
            prop_assert!(ranges.len() <= MAX_FILTER_RANGES);
            prop_assert!(ranges.windows(2).all(|pair| pair[0].1 < pair[1].0));
            for &ip in batches.iter().flatten() {
                let word = first_32_bits(ip);
                prop_assert!(ranges.iter().any(|range| (range.0..=range.1).contains(&word)));
                prop_assert!(watch.has_watched_destination_in_prefix(IpNet::new(ip, 20).unwrap()));
            }
        }
    }
}
