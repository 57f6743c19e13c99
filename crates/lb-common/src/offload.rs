//! Offloaded flows, which bypass the host's network stack. Their packets are redirected using the
//! interface and MAC addresses that the stack chose for a recent packet of the same flow.

use crate::bits::BitField;

/// The cached egress path of one direction of a flow that may bypass the host's stack. It is an
/// entry of [`crate::AgentBlock::bypass_entries`] (index: [`crate::hash::reduce_to_range`] of the flow's key), four
/// words.
///
/// All CPUs write the map without locking, one word at a time. The fourth word is a checksum that
/// identifies the flow and detects a mix of two writes.
#[repr(C, align(32))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StackBypassEntry {
    words: [u64; 3],
    torn_write_checksum: u64,
}

/// The egress interface, MAC addresses and length with which the host's stack sent a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EgressPath {
    /// Index of the egress interface.
    pub ifindex: u32,
    /// The destination MAC address, packed by [`crate::device::pack_mac`].
    pub dst_mac: u64,
    /// The source MAC address, packed into a `u64` with the first byte lowest.
    pub src_mac: u64,
    /// The packet's length without the link-layer header. For a GSO packet, the length of its
    /// longest segment.
    pub len: u32,
}

/// The result of learning a flow's egress path from a packet that the host's stack has sent: the cache
/// entry to store, and whether to ask the agent to let the flow bypass the stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StackBypassUpdate {
    /// The new value of the flow's cached egress path entry, or `None` if the stored entry stays
    /// unchanged.
    pub new_entry: Option<StackBypassEntry>,
    /// Whether to ask the userspace agent to let this flow bypass the host's network stack.
    pub ask_agent_to_allow_bypass: bool,
}

/// Number of entries in [`crate::AgentBlock::bypass_entries`], which take 2 MiB.
pub const LEN: usize = 1 << 16;

/// Number of packets within one tick (about a second) at which the BPF program asks the agent to
/// let a flow bypass the host's network stack.
const BUSY_FLOW_PACKETS: u64 = 16;

/// Number of packets in each direction of a connection between two pods for which no path is learned. Most connections
/// end before.
const YOUNG_FLOW_PACKETS: u64 = 4;

/// Returns the generation for the paths of packets from the pod's veth `ifindex`. They then apply to no packet from
/// another interface, which may have the same tuple if a pod routes for others.
#[inline(always)]
pub const fn generation_for_packets_from_veth(generation: u32, ifindex: u32) -> u32 {
    const ODD_MULTIPLIER: u32 = 0x9e37_79b1;
    generation ^ ifindex.wrapping_mul(ODD_MULTIPLIER)
}

impl StackBypassEntry {
    const MAC: BitField = BitField::from_low_bits(48);
    // Fields of word 0.
    const PACKET_LEN: BitField = Self::MAC.next_field(16);
    // Fields of word 1.
    const PACKET_COUNT: BitField = Self::MAC.next_field(15);
    const BYPASS_ALLOWED: BitField = Self::PACKET_COUNT.next_field(1);
    // Fields of word 2.
    const IFINDEX: BitField = BitField::from_low_bits(32);
    const GENERATION: BitField = Self::IFINDEX.next_field(32);

    #[inline(always)]
    const fn new(key: u64, words: [u64; 3]) -> Self {
        let [a, b, c] = words;
        let checksum = key ^ a ^ b.rotate_left(21) ^ c.rotate_left(42);
        Self {
            words,
            torn_write_checksum: checksum,
        }
    }

    /// Creates an entry that allows the flow with this `key` to bypass the host's network stack.
    /// The egress path is learned from the flow's next packet.
    pub const fn new_with_bypass_allowed(key: u64) -> Self {
        Self::new(key, [0, Self::BYPASS_ALLOWED.with_value(0, 1), 0])
    }

    /// Returns the entry's four words in the order in which the map stores them.
    pub const fn words(self) -> [u64; 4] {
        let [a, b, c] = self.words;
        [a, b, c, self.torn_write_checksum]
    }

    /// Returns whether the entry is intact and belongs to the flow with this `key`.
    #[inline(always)]
    pub const fn belongs_to_flow(self, key: u64) -> bool {
        Self::new(key, self.words).torn_write_checksum == self.torn_write_checksum
    }

    /// Returns whether the entry only counts the packets of the flow `key`, for which nothing has been learned yet.
    #[inline(always)]
    const fn is_counting(self, key: u64) -> bool {
        let [_, b, c] = self.words;
        self.belongs_to_flow(key) & (c | Self::BYPASS_ALLOWED.get(b) == 0)
    }

    /// Returns the entry that counts another packet of the flow `key`, or `None` once the flow has had
    /// [`YOUNG_FLOW_PACKETS`].
    #[inline(always)]
    pub const fn count_packet_if_flow_is_young(self, key: u64) -> Option<Self> {
        let count = match self.belongs_to_flow(key) {
            false => 0,
            true if self.is_counting(key) => Self::PACKET_COUNT.get(self.words[1]),
            true => return None,
        };
        if count >= YOUNG_FLOW_PACKETS {
            return None;
        }
        let counted = Self::PACKET_COUNT.with_value(0, count + 1);
        Some(Self::new(key, [0, counted, 0]))
    }

    /// Returns the cached egress interface and MAC addresses for a packet of `len` bytes in the flow
    /// `key`. Returns `None` unless the flow is allowed to bypass the host's stack, and the stack has
    /// sent a packet at least as long in this cache `generation` (see
    /// [`crate::next_hop::next_hop_cache_generation`]).
    #[inline(always)]
    pub const fn egress_path_if_valid(
        self,
        key: u64,
        generation: u32,
        len: u32,
    ) -> Option<EgressPath> {
        let [a, b, c] = self.words;
        let fits = len as u64 <= Self::PACKET_LEN.get(a);
        let is_current = Self::GENERATION.get(c) as u32 == generation && Self::IFINDEX.get(c) != 0;
        if !(is_current && fits && Self::BYPASS_ALLOWED.is_nonzero(b) && self.belongs_to_flow(key))
        {
            return None;
        }
        Some(EgressPath {
            ifindex: Self::IFINDEX.get(c) as u32,
            dst_mac: Self::MAC.get(a),
            src_mac: Self::MAC.get(b),
            len,
        })
    }

    /// Learns the egress path of the flow `key` from a packet that the stack has sent, and returns
    /// the resulting update. Unless `preapproved` is set, the agent must approve the flow before it
    /// is offloaded.
    #[inline(always)]
    pub const fn update_for_observed_egress_path(
        self,
        key: u64,
        generation: u32,
        observed: &EgressPath,
        preapproved: bool,
    ) -> StackBypassUpdate {
        let [a, b, c] = self.words;
        let is_same_flow = self.belongs_to_flow(key);
        let is_current = is_same_flow && Self::GENERATION.get(c) as u32 == generation && c != 0;
        let approved = preapproved || is_same_flow && Self::BYPASS_ALLOWED.is_nonzero(b);
        let (count, longest) = match is_current {
            true => (Self::PACKET_COUNT.get(b), Self::PACKET_LEN.get(a)),
            false if self.is_counting(key) => (Self::PACKET_COUNT.get(b), 0),
            false => (0, 0),
        };
        let len = observed.len as u64;
        let is_same_interface = Self::IFINDEX.get(c) == observed.ifindex as u64;
        if is_current && is_same_interface && approved && len <= longest
            || len > Self::PACKET_LEN.max_value()
        {
            return StackBypassUpdate {
                new_entry: None,
                ask_agent_to_allow_bypass: false,
            };
        }
        let count = if count < Self::PACKET_COUNT.max_value() {
            count + 1
        } else {
            count
        };
        let longest = if len > longest { len } else { longest };
        // A bridge floods a frame to several ports. Such a flow has no single path for the rest of the generation.
        let ifindex = if is_current && !is_same_interface {
            0
        } else {
            observed.ifindex
        };
        let word1 = Self::PACKET_COUNT.with_value(observed.src_mac, count);
        let words = [
            Self::PACKET_LEN.with_value(observed.dst_mac, longest),
            Self::BYPASS_ALLOWED.with_value(word1, approved as u64),
            Self::GENERATION.with_value(ifindex as u64, generation as u64),
        ];
        StackBypassUpdate {
            new_entry: Some(Self::new(key, words)),
            ask_agent_to_allow_bypass: !approved && count == BUSY_FLOW_PACKETS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 0x0123_4567_89ab_cdef;
    const OBSERVED_PATH: EgressPath = EgressPath {
        ifindex: 7,
        dst_mac: 0x0201_0000_0065,
        src_mac: 0x0201_0000_0066,
        len: 1500,
    };

    #[test]
    fn cached_egress_path_is_not_used_for_another_flow_a_later_clock_tick_or_a_longer_packet() {
        let update = StackBypassEntry::default().update_for_observed_egress_path(
            KEY,
            9,
            &OBSERVED_PATH,
            true,
        );
        let entry = update.new_entry.expect("the first packet creates an entry");
        assert!(!update.ask_agent_to_allow_bypass);
        assert_eq!(
            entry.egress_path_if_valid(KEY, 9, 1500),
            Some(OBSERVED_PATH)
        );
        assert_eq!(entry.egress_path_if_valid(KEY, 9, 1501), None, "longer");
        assert_eq!(
            entry.egress_path_if_valid(KEY, 10, 40),
            None,
            "a tick later"
        );
        assert_eq!(
            entry.egress_path_if_valid(KEY + 1, 9, 40),
            None,
            "another flow"
        );
        assert_eq!(
            StackBypassEntry::default().egress_path_if_valid(0, 0, 0),
            None,
            "empty entry"
        );
        let short = EgressPath {
            len: 40,
            ..OBSERVED_PATH
        };
        assert_eq!(
            entry
                .update_for_observed_egress_path(KEY, 9, &short, true)
                .new_entry,
            None
        );
        let later = entry
            .update_for_observed_egress_path(KEY, 10, &short, true)
            .new_entry;
        assert_eq!(
            later.and_then(|entry| entry.egress_path_if_valid(KEY, 10, 41)),
            None
        );
    }

    #[test]
    fn only_high_rate_flows_ask_the_agent_to_bypass_the_host_stack_and_only_once() {
        let mut entry = StackBypassEntry::default();
        let mut requests = 0;
        for generation in 0..40 {
            for _ in 0..BUSY_FLOW_PACKETS - 1 {
                let update =
                    entry.update_for_observed_egress_path(KEY, generation, &OBSERVED_PATH, false);
                entry = update.new_entry.expect("the packet is counted");
                requests += u32::from(update.ask_agent_to_allow_bypass);
            }
        }
        assert_eq!(requests, 0);
        assert!(
            entry
                .update_for_observed_egress_path(KEY, 39, &OBSERVED_PATH, false)
                .ask_agent_to_allow_bypass
        );
        assert_eq!(entry.egress_path_if_valid(KEY, 39, 40), None);
        let approved = StackBypassEntry::new_with_bypass_allowed(KEY);
        assert_eq!(
            approved.egress_path_if_valid(KEY, 0, 0),
            None,
            "no egress path learned yet"
        );
        let next = approved.update_for_observed_egress_path(KEY, 40, &OBSERVED_PATH, false);
        assert!(!next.ask_agent_to_allow_bypass);
        let entry = next.new_entry.expect("the egress path is learned");
        assert_eq!(
            entry.egress_path_if_valid(KEY, 40, 1500),
            Some(OBSERVED_PATH)
        );
        assert!(
            entry
                .update_for_observed_egress_path(KEY, 41, &OBSERVED_PATH, false)
                .new_entry
                .is_some()
        );
    }

    #[test]
    fn a_flow_between_pods_is_learned_after_its_first_packets_which_count_towards_the_request() {
        let (mut entry, mut learned_packets) = (StackBypassEntry::default(), 0);
        let asking_packet = (1..100).find(|_| match entry.count_packet_if_flow_is_young(KEY) {
            Some(counted) => {
                entry = counted;
                false
            }
            None => {
                let update = entry.update_for_observed_egress_path(KEY, 9, &OBSERVED_PATH, false);
                (entry, learned_packets) = (update.new_entry.unwrap_or(entry), learned_packets + 1);
                update.ask_agent_to_allow_bypass
            }
        });
        assert_eq!(asking_packet, Some(BUSY_FLOW_PACKETS));
        assert_eq!(learned_packets, BUSY_FLOW_PACKETS - YOUNG_FLOW_PACKETS);
        let approved = StackBypassEntry::new_with_bypass_allowed(KEY);
        assert_eq!(approved.count_packet_if_flow_is_young(KEY), None);
    }

    #[test]
    fn a_flow_that_leaves_by_two_interfaces_has_no_path_until_the_next_generation() {
        let mut entry = StackBypassEntry::default();
        let paths = [(9, 7), (9, 8), (9, 8), (10, 8)].map(|(generation, ifindex)| {
            let observed = EgressPath {
                ifindex,
                ..OBSERVED_PATH
            };
            let update = entry.update_for_observed_egress_path(KEY, generation, &observed, true);
            entry = update.new_entry.unwrap_or(entry);
            entry
                .egress_path_if_valid(KEY, generation, 40)
                .map(|path| path.ifindex)
        });
        assert_eq!(paths, [Some(7), None, None, Some(8)]);
    }

    #[test]
    fn stack_bypass_entry_torn_by_two_concurrent_writes_matches_neither_flow() {
        let entry = |key, ifindex| {
            let observed = EgressPath {
                ifindex,
                ..OBSERVED_PATH
            };
            let update = StackBypassEntry::default()
                .update_for_observed_egress_path(key, 9, &observed, true);
            update
                .new_entry
                .expect("the first packet creates an entry")
                .words()
        };
        let (first, second) = (entry(KEY, 7), entry(KEY + 1, 8));
        for word_mask in 1..15_u32 {
            let pick_word = |n: usize| {
                if word_mask >> n & 1 == 1 {
                    first[n]
                } else {
                    second[n]
                }
            };
            let mixed = StackBypassEntry {
                words: [pick_word(0), pick_word(1), pick_word(2)],
                torn_write_checksum: pick_word(3),
            };
            if mixed.words() != first && mixed.words() != second {
                assert!(!mixed.belongs_to_flow(KEY) || mixed.words[..] == first[..3]);
                assert!(!mixed.belongs_to_flow(KEY + 1) || mixed.words[..] == second[..3]);
            }
        }
    }
}
