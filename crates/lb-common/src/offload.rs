//! Flows that go past the host's stack: their packets leave as the stack has sent one of them a moment
//! ago.

use crate::bits::Bits;

/// Entry of map `OFFLOADS` (index: [`crate::hash::reduce`] of its key), four words: how packets of a flow
/// left, in one direction.
///
/// All CPUs write it, each its words one after the other: whoever reads words of two of them finds
/// a check that is of neither.
#[repr(C, align(32))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    words: [u64; 3],
    check: u64,
}

/// How a packet left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exit {
    /// By which interface.
    pub ifindex: u32,
    /// The link address that it went to, see [`crate::device::word`].
    pub to: u64,
    /// The link address that it came from.
    pub from: u64,
    /// Its length behind the link header, or that of its longest part where several were put together.
    pub len: u32,
}

/// What follows from a packet that the stack has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Learned {
    /// What its flow's entry becomes, if that changes.
    pub entry: Option<Offload>,
    /// Whether the agent is to admit the flow.
    pub asks: bool,
}

/// Entries of map `OFFLOADS`: 2 MiB.
pub const LEN: usize = 1 << 16;

/// Packets of a flow within a tick, after which it is worth the agent's while.
const BUSY: u64 = 16;

impl Offload {
    const MAC: Bits = Bits::first(48);
    // Of the first word.
    const PACKET_LEN: Bits = Self::MAC.next(16);
    // Of the second one.
    const COUNT: Bits = Self::MAC.next(15);
    const ADMITTED: Bits = Self::COUNT.next(1);
    // Of the third one.
    const IFINDEX: Bits = Bits::first(32);
    const TAG: Bits = Self::IFINDEX.next(32);

    #[inline(always)]
    const fn new(key: u64, words: [u64; 3]) -> Self {
        let [a, b, c] = words;
        let check = key ^ a ^ b.rotate_left(21) ^ c.rotate_left(42);
        Self { words, check }
    }

    /// The flow with this `key` may go past the stack, once a packet tells how.
    pub const fn admitted(key: u64) -> Self {
        Self::new(key, [0, Self::ADMITTED.put(0, 1), 0])
    }

    /// Its words, in the order of the map.
    pub const fn words(self) -> [u64; 4] {
        let [a, b, c] = self.words;
        [a, b, c, self.check]
    }

    /// Whether it says anything of the flow with this `key`.
    #[inline(always)]
    pub const fn is_of(self, key: u64) -> bool {
        Self::new(key, self.words).check == self.check
    }

    /// How a packet of `len` bytes of that flow leaves, where one as long did under the very `tag`
    /// (see [`crate::hop::tag`]).
    #[inline(always)]
    pub const fn exit(self, key: u64, tag: u32, len: u32) -> Option<Exit> {
        let [a, b, c] = self.words;
        let fits = len as u64 <= Self::PACKET_LEN.get(a);
        let now = Self::TAG.get(c) as u32 == tag && Self::IFINDEX.get(c) != 0;
        if !(now && fits && Self::ADMITTED.any(b) && self.is_of(key)) {
            return None;
        }
        Some(Exit {
            ifindex: Self::IFINDEX.get(c) as u32,
            to: Self::MAC.get(a),
            from: Self::MAC.get(b),
            len,
        })
    }

    /// What follows from a packet of that flow which the stack has sent. One that is not `free` needs
    /// to be admitted by the agent.
    #[inline(always)]
    pub const fn learn(self, key: u64, tag: u32, seen: &Exit, free: bool) -> Learned {
        let [a, b, c] = self.words;
        let known = self.is_of(key);
        let now = known && Self::TAG.get(c) as u32 == tag;
        let admitted = free || known && Self::ADMITTED.any(b);
        let (count, longest) = match now {
            true => (Self::COUNT.get(b), Self::PACKET_LEN.get(a)),
            false => (0, 0),
        };
        let len = seen.len as u64;
        let same = Self::IFINDEX.get(c) == seen.ifindex as u64;
        if now && same && admitted && len <= longest || len > Self::PACKET_LEN.max() {
            return Learned {
                entry: None,
                asks: false,
            };
        }
        let count = if count < Self::COUNT.max() {
            count + 1
        } else {
            count
        };
        let longest = if len > longest { len } else { longest };
        let second = Self::COUNT.put(seen.from, count);
        let words = [
            Self::PACKET_LEN.put(seen.to, longest),
            Self::ADMITTED.put(second, admitted as u64),
            Self::TAG.put(seen.ifindex as u64, tag as u64),
        ];
        Learned {
            entry: Some(Self::new(key, words)),
            asks: !admitted && count == BUSY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 0x0123_4567_89ab_cdef;
    const SEEN: Exit = Exit {
        ifindex: 7,
        to: 0x0201_0000_0065,
        from: 0x0201_0000_0066,
        len: 1500,
    };

    #[test]
    fn packets_leave_as_one_did_a_moment_ago_if_they_are_no_longer() {
        let learned = Offload::default().learn(KEY, 9, &SEEN, true);
        let entry = learned.entry.expect("the first one tells");
        assert!(!learned.asks);
        assert_eq!(entry.exit(KEY, 9, 1500), Some(SEEN));
        assert_eq!(entry.exit(KEY, 9, 1501), None, "longer");
        assert_eq!(entry.exit(KEY, 10, 40), None, "a tick later");
        assert_eq!(entry.exit(KEY + 1, 9, 40), None, "of another flow");
        assert_eq!(Offload::default().exit(0, 0, 0), None, "nothing");
        let short = Exit { len: 40, ..SEEN };
        assert_eq!(entry.learn(KEY, 9, &short, true).entry, None);
        let later = entry.learn(KEY, 10, &short, true).entry;
        assert_eq!(later.and_then(|it| it.exit(KEY, 10, 41)), None);
    }

    #[test]
    fn a_busy_flow_is_admitted_once_and_an_idle_one_never() {
        let mut entry = Offload::default();
        let mut asked = 0;
        for tag in 0..40 {
            for _ in 0..BUSY - 1 {
                let learned = entry.learn(KEY, tag, &SEEN, false);
                entry = learned.entry.expect("it is counted");
                asked += u32::from(learned.asks);
            }
        }
        assert_eq!(asked, 0);
        assert!(entry.learn(KEY, 39, &SEEN, false).asks);
        assert_eq!(entry.exit(KEY, 39, 40), None);
        let admitted = Offload::admitted(KEY);
        assert_eq!(admitted.exit(KEY, 0, 0), None, "no packet has told how");
        let next = admitted.learn(KEY, 40, &SEEN, false);
        assert!(!next.asks);
        let entry = next.entry.expect("it tells how");
        assert_eq!(entry.exit(KEY, 40, 1500), Some(SEEN));
        assert!(entry.learn(KEY, 41, &SEEN, false).entry.is_some());
    }

    #[test]
    fn parts_of_two_entries_say_nothing() {
        let entry = |key, ifindex| {
            let seen = Exit { ifindex, ..SEEN };
            let learned = Offload::default().learn(key, 9, &seen, true);
            learned.entry.expect("the first one tells").words()
        };
        let (one, other) = (entry(KEY, 7), entry(KEY + 1, 8));
        for taken in 1..15_u32 {
            let part = |n: usize| {
                if taken >> n & 1 == 1 {
                    one[n]
                } else {
                    other[n]
                }
            };
            let mixed = Offload {
                words: [part(0), part(1), part(2)],
                check: part(3),
            };
            if mixed.words() != one && mixed.words() != other {
                assert!(!mixed.is_of(KEY) || mixed.words[..] == one[..3]);
                assert!(!mixed.is_of(KEY + 1) || mixed.words[..] == other[..3]);
            }
        }
    }
}
