//! Logs of UDP and ARP probes sent during a fault, and the outage metrics computed from them.
//!
//! All timestamps are relative to the start of the recording.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// One UDP probe and its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UdpProbe {
    /// The time at which the probe was sent.
    pub sent_at: Duration,
    /// The arrival time of the reply and the name of the pod that sent it, or `None` if no reply
    /// arrived.
    pub reply: Option<(Duration, String)>,
}

/// One ARP probe and the replies to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArpProbe {
    /// The time at which the probe was sent.
    pub sent_at: Duration,
    /// The arrival time of each reply, by the name of the node that sent it.
    pub replies: BTreeMap<String, Duration>,
}

/// The UDP probes of one client, in the order in which they were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UdpProbeLog(pub Vec<UdpProbe>);

/// The ARP probes for one address, in the order in which they were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArpProbeLog(pub Vec<ArpProbe>);

// === impl UdpProbeLog ===

impl UdpProbeLog {
    /// Returns the number of probes that got no reply.
    pub fn count_lost(&self) -> usize {
        self.0.iter().filter(|probe| probe.reply.is_none()).count()
    }

    /// Returns the longest gap between consecutive replies, starting at the last reply before
    /// `from`.
    ///
    /// Returns `None` if the outage has not ended: either no reply arrived after `from`, or the
    /// silence at the end of the log is longer than every gap.
    pub fn longest_reply_gap(&self, from: Duration) -> Option<Duration> {
        let mut times: Vec<Duration> = self.reply_times().collect();
        times.sort_unstable();
        let start_index = times.iter().rposition(|at| *at <= from).unwrap_or(0);
        let gaps = times[start_index.min(times.len())..].windows(2);
        let longest = gaps.map(|pair| pair[1] - pair[0]).max()?;
        let last_sent = self.0.last().map(|probe| probe.sent_at).unwrap_or_default();
        let final_silence = last_sent.saturating_sub(times.last().copied().unwrap_or_default());
        (final_silence <= longest).then_some(longest)
    }

    /// Returns the time from `from` until the last lost probe was sent, or zero if no later probe
    /// was lost.
    pub fn time_to_last_loss(&self, from: Duration) -> Duration {
        let lost = self.0.iter().filter(|probe| probe.reply.is_none());
        let last = lost.map(|probe| probe.sent_at).max().unwrap_or_default();
        last.saturating_sub(from)
    }

    /// Returns the number of probes sent at or after `from`.
    pub fn count_sent_since(&self, from: Duration) -> usize {
        self.0.iter().filter(|probe| probe.sent_at >= from).count()
    }

    /// Groups the probes by send time into buckets of `width`, and returns the (answered, lost)
    /// counts of each bucket.
    pub fn loss_histogram(&self, width: Duration) -> Vec<(u32, u32)> {
        let mut buckets = Vec::new();
        for probe in &self.0 {
            let index = (probe.sent_at.as_nanos() / width.as_nanos().max(1)) as usize;
            if buckets.len() <= index {
                buckets.resize(index + 1, (0, 0));
            }
            match probe.reply {
                Some(_) => buckets[index].0 += 1,
                None => buckets[index].1 += 1,
            }
        }
        buckets
    }

    fn reply_times(&self) -> impl Iterator<Item = Duration> {
        let replies = self.0.iter().filter_map(|probe| probe.reply.as_ref());
        replies.map(|(at, _)| *at)
    }
}

// === impl ArpProbeLog ===

impl ArpProbeLog {
    /// Returns the total time after `from` during which no node answered ARP.
    ///
    /// Each gap between replies counts with its length minus one `period`. Gaps shorter than three
    /// periods are ignored, because they are only late replies on a busy host. So are gaps with fewer
    /// than two unanswered probes: the prober itself did not run, and its late probe had no time to wait.
    pub fn time_without_responder(&self, from: Duration, period: Duration) -> Duration {
        let mut times: Vec<Duration> = self.all_replies().map(|(at, _)| at).collect();
        // Include the last probe, so that an outage at the end of the log also counts.
        times.extend(self.0.last().map(|probe| probe.sent_at));
        times.sort_unstable();
        let start_index = times.iter().rposition(|at| *at <= from).unwrap_or(0);
        let unanswered = self.0.iter().filter(|probe| probe.replies.is_empty());
        let unanswered: BTreeSet<Duration> = unanswered.map(|probe| probe.sent_at).collect();
        let gaps = times[start_index.min(times.len())..]
            .windows(2)
            .filter(|pair| unanswered.range(pair[0]..pair[1]).nth(1).is_some())
            .map(|pair| pair[1].saturating_sub(pair[0]))
            .filter(|gap| *gap >= 3 * period);
        gaps.map(|gap| gap.saturating_sub(period)).sum()
    }

    /// Returns the total time after `from` during which several nodes answered ARP. Each probe with
    /// several replies counts until the next probe.
    pub fn time_with_multiple_responders(&self, from: Duration) -> Duration {
        let ends = self.0.iter().skip(1).map(|next| next.sent_at);
        let slots = self.0.iter().zip(ends);
        slots
            .filter(|(probe, _)| probe.sent_at >= from && probe.replies.len() > 1)
            .map(|(probe, end)| end.saturating_sub(probe.sent_at))
            .sum()
    }

    /// Returns the time from `from` until the last probe that several nodes answered.
    pub fn time_to_single_responder(&self, from: Duration) -> Duration {
        let conflicts = self.0.iter().filter(|probe| probe.replies.len() > 1);
        let last = conflicts
            .map(|probe| probe.sent_at)
            .max()
            .unwrap_or_default();
        last.saturating_sub(from)
    }

    /// Returns the successive owners of the address, each with the time of its first ARP reply.
    pub fn owner_history(&self) -> Vec<(Duration, String)> {
        let mut replies: Vec<(Duration, &String)> = self.all_replies().collect();
        replies.sort_unstable();
        let mut owners: Vec<(Duration, String)> = Vec::new();
        for (at, owner) in replies {
            if owners.last().is_none_or(|(_, last)| last != owner) {
                owners.push((at, owner.clone()));
            }
        }
        owners
    }

    /// Returns the names of the nodes that replied at or after `from`.
    pub fn responders_since(&self, from: Duration) -> BTreeSet<&str> {
        let replies = self.all_replies().filter(|(at, _)| *at >= from);
        replies.map(|(_, owner)| owner.as_str()).collect()
    }

    fn all_replies(&self) -> impl Iterator<Item = (Duration, &String)> {
        let replies = self.0.iter().flat_map(|probe| &probe.replies);
        replies.map(|(owner, at)| (*at, owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds a log with one probe every 10 ms for one second. Each probe is answered after 1 ms,
    /// unless its send time in milliseconds is in `lost`.
    fn probe_log_with_loss(lost: std::ops::Range<u64>) -> UdpProbeLog {
        let probe = |index: u64| UdpProbe {
            sent_at: ms(index * 10),
            reply: (!lost.contains(&(index * 10))).then(|| (ms(index * 10 + 1), "pod".into())),
        };
        UdpProbeLog((0..100).map(probe).collect())
    }

    fn arp_probe(at: u64, responders: &[&str]) -> ArpProbe {
        ArpProbe {
            sent_at: ms(at),
            replies: responders
                .iter()
                .map(|node| ((*node).to_owned(), ms(at + 1)))
                .collect(),
        }
    }

    #[test]
    fn outage_is_the_gap_between_the_replies_before_and_after_the_loss() {
        let requests = probe_log_with_loss(300..500);
        assert_eq!(requests.count_lost(), 20);
        // The gap runs from the reply at 291 ms to the reply at 501 ms.
        assert_eq!(requests.longest_reply_gap(ms(295)), Some(ms(210)));
        assert_eq!(requests.time_to_last_loss(ms(295)), ms(195));
        assert_eq!(requests.count_sent_since(ms(500)), 50);
        // An outage before `from` is ignored.
        assert_eq!(requests.longest_reply_gap(ms(600)), Some(ms(10)));
    }

    #[test]
    fn longest_gap_between_probe_replies_is_none_if_replies_never_resume() {
        let requests = probe_log_with_loss(300..2000);
        assert_eq!(requests.longest_reply_gap(ms(295)), None);
        assert_eq!(UdpProbeLog::default().longest_reply_gap(ms(0)), None);
        // The result is also `None` if the outage starts shortly after the fault.
        assert_eq!(requests.longest_reply_gap(ms(275)), None);
    }

    #[test]
    fn late_probe_replies_count_as_a_gap_in_service_but_not_as_packet_loss() {
        let mut requests = probe_log_with_loss(300..500);
        // Probes that were queued during ARP resolution are all answered at once.
        for probe in &mut requests.0[30..50] {
            probe.reply = Some((ms(480), "pod".into()));
        }
        assert_eq!(requests.count_lost(), 0);
        assert_eq!(requests.time_to_last_loss(ms(295)), ms(0));
        assert_eq!(requests.longest_reply_gap(ms(295)), Some(ms(189)));
    }

    #[test]
    fn histogram_counts_answered_and_lost_probes_per_time_bucket() {
        let buckets = probe_log_with_loss(300..500).loss_histogram(ms(100));
        assert_eq!(buckets.len(), 10);
        assert_eq!(buckets[2..6], [(10, 0), (0, 10), (0, 10), (10, 0)]);
    }

    #[test]
    fn time_without_an_arp_responder_and_time_with_two_are_measured_separately() {
        let mut probes: Vec<ArpProbe> = (0..10).map(|i| arp_probe(i * 10, &["nuc01"])).collect();
        probes.extend((10..30).map(|i| arp_probe(i * 10, &[])));
        probes.extend((30..35).map(|i| arp_probe(i * 10, &["nuc01", "nuc02"])));
        probes.extend((35..50).map(|i| arp_probe(i * 10, &["nuc02"])));
        let ownership = ArpProbeLog(probes);
        // The gap runs from the reply at 91 ms to the reply at 301 ms, minus one probe period.
        assert_eq!(ownership.time_without_responder(ms(95), ms(10)), ms(200));
        assert_eq!(ownership.time_with_multiple_responders(ms(95)), ms(50));
        assert_eq!(ownership.time_to_single_responder(ms(95)), ms(245));
        assert_eq!(
            ownership.responders_since(ms(400)),
            BTreeSet::from(["nuc02"])
        );
    }

    #[test]
    fn a_pause_of_the_prober_is_no_arp_outage() {
        let mut probes = [0, 10, 60, 60, 70].map(|at| arp_probe(at, &["nuc01"]));
        probes[2].replies.clear();
        let ownership = ArpProbeLog(probes.into());
        assert_eq!(ownership.time_without_responder(ms(0), ms(10)), ms(0));
    }

    #[test]
    fn arp_outage_at_the_end_of_the_log_counts_until_the_last_probe() {
        let mut probes: Vec<ArpProbe> = (0..10).map(|i| arp_probe(i * 10, &["nuc01"])).collect();
        probes.extend((10..30).map(|i| arp_probe(i * 10, &[])));
        let ownership = ArpProbeLog(probes);
        assert_eq!(
            ownership.time_without_responder(ms(95), ms(10)),
            ms(290 - 91 - 10)
        );
        assert_eq!(ownership.time_with_multiple_responders(ms(0)), ms(0));
    }

    #[test]
    fn vip_owner_history_lists_each_change_of_arp_responder_in_order() {
        let probes = [("nuc01", 0), ("nuc01", 10), ("nuc02", 20), ("nuc01", 30)];
        let probes = probes.map(|(owner, at)| arp_probe(at, &[owner]));
        let owners = ArpProbeLog(probes.to_vec()).owner_history();
        let names: Vec<_> = owners.iter().map(|(at, name)| (*at, &**name)).collect();
        assert_eq!(
            names,
            [(ms(1), "nuc01"), (ms(21), "nuc02"), (ms(31), "nuc01")]
        );
    }
}
