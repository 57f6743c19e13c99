//! Watches the flow table and the SNAT ports, and warns before they run out.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_api::{FlowTableStatus, SnatPortUsage};
use lb_common::{Protocol, Verdict};
use lb_compile::image::MapImage;
use lb_datapath::{Datapath, DatapathError, FlowTableUsage};
use lb_findings::{Finding, FindingId};

use crate::runtime::paced_job::PacedJob;

/// The share of the flow table or of a SNAT port range, in percent, from which the agent warns. The
/// alerts in `deploy/prometheus/rules.yaml` use the same value.
const WARNING_PERCENT: u64 = 80;
/// The average number of flow table entries to scan per second. The table's largest capacity divided by this is
/// the interval between scans, which bounds the CPU time that a large table costs.
const ENTRIES_SCANNED_PER_SECOND: u32 = 1 << 16;
/// The longest interval between scans.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a warning stays after the last drop or eviction.
const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(300);
/// Two CPUs that race for one entry cause the verdict `table_full` in a table with plenty of room, but not more often
/// than this between two scans.
const MAX_RACES_PER_SCAN: u64 = 1_000;
/// The state of a TCP connection whose eviction the operator must know of.
const ESTABLISHED: &str = "established";

/// Periodically scans the flow table on a blocking thread, and keeps the result and its findings.
#[derive(Default)]
pub(crate) struct FlowTableMonitor {
    /// The result of the last scan. `None` until the first scan has finished.
    pub(crate) status: Option<FlowTableStatus>,
    findings: Vec<Finding>,
    scan: PacedJob<FlowTableUsage>,
    table_full_drops: RecentLosses,
    snat_port_exhaustion_drops: RecentLosses,
    syn_flood_drops: RecentLosses,
    evicted_connections: RecentLosses,
}

/// The cumulative counters of the BPF program that show losses.
#[derive(Default)]
struct LossCounters {
    evictions_by_state: BTreeMap<&'static str, u64>,
    retries: u64,
    table_full_drops: u64,
    snat_port_exhaustion_drops: u64,
    syn_flood_drops: u64,
}

/// Counts the recent drops or evictions from a cumulative counter. The count returns to 0 once the
/// counter has been constant for [`LOSS_WARNING_PERIOD`].
#[derive(Default)]
struct RecentLosses {
    /// The cumulative counter's value at the last update. `None` before the first update, which only
    /// sets the baseline, because the pinned BPF counter includes losses from before this agent
    /// started.
    last_counter_value: Option<u64>,
    recent_loss_count: u64,
    last_loss_at: Option<Instant>,
}

impl FlowTableMonitor {
    /// Evaluates a scan that has finished, and starts the next one if it is due. `image` has the
    /// SNAT port ranges.
    pub(crate) fn poll(&mut self, datapath: &Datapath, image: &MapImage) {
        if let Some(usage) = self.scan.take_result() {
            match usage.and_then(|usage| Ok((usage, LossCounters::read(datapath)?))) {
                Ok((mut usage, counters)) => {
                    usage.max_flows = usage.max_flows.max(datapath.max_flows());
                    self.evaluate_scan(&usage, &counters, image, Instant::now());
                    let resize_failure = datapath.last_resize_failure();
                    self.findings
                        .extend(resize_failure.map(|error| {
                            Finding::from_error(FindingId::TaskFailed, "maps", error)
                        }));
                }
                Err(error) => {
                    let cause = format!("the usage of the flow table is unknown: {error}");
                    self.findings = vec![Finding::new(FindingId::TaskFailed, "flow table", cause)];
                }
            }
        }
        let seconds = datapath.services.max_flow_table_capacity() / ENTRIES_SCANNED_PER_SECOND;
        if self
            .scan
            .is_due(Duration::from_secs(seconds.into()).min(MAX_SCAN_INTERVAL))
        {
            let flows = datapath.flows().open_flow_reader();
            self.scan.start(move || flows.measure_usage());
        }
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }

    /// Stores the result of a scan, and replaces the findings with those of the scan and the `counters`.
    fn evaluate_scan(
        &mut self,
        usage: &FlowTableUsage,
        counters: &LossCounters,
        image: &MapImage,
        now: Instant,
    ) {
        let evictions = &counters.evictions_by_state;
        let evicted = evictions.get(ESTABLISHED).copied().unwrap_or_default();
        let evicted = self.evicted_connections.update(evicted, now);
        let earlier_drops = self.table_full_drops.recent_loss_count;
        let table_full_drops = self.table_full_drops.update(counters.table_full_drops, now);
        let new_table_full_drops = table_full_drops.saturating_sub(earlier_drops);
        let snat_port_exhaustion_drops = self
            .snat_port_exhaustion_drops
            .update(counters.snat_port_exhaustion_drops, now);
        let syn_flood_drops = self.syn_flood_drops.update(counters.syn_flood_drops, now);
        let status = self.status.insert(FlowTableStatus {
            max_flows: usage.max_flows,
            entries: usage.unexpired_flow_count,
            established: usage.established_flow_count,
            evicted_by_state: evictions
                .iter()
                .map(|(&state, &count)| (state.to_owned(), count))
                .collect(),
            retries: counters.retries,
            fullest_snat_ports: find_fullest_snat_port_pool(usage, image),
        });

        let mut findings = Vec::new();
        let (established, max_flows) = (status.established, status.max_flows);
        let is_table_nearly_full = is_nearly_full(established, max_flows);
        if is_table_nearly_full {
            let cause = "the flow table is nearly full, and drops new connections when it is full";
            let evidence = format!("{established} established connections, sized for {max_flows}");
            let finding = Finding::about_this_node(FindingId::FlowTableNearlyFull, cause);
            findings.push(finding.with_evidence(evidence));
        }
        let ports = status.fullest_snat_ports.as_ref();
        if let Some(ports) = ports.filter(|ports| is_nearly_full(ports.used, ports.max)) {
            let cause = format!(
                "few SNAT ports from {} to backend {}/{} are left, and new connections need one",
                ports.source, ports.backend, ports.protocol
            );
            let finding = Finding::new(FindingId::SnatPortsNearlyExhausted, ports.backend, cause);
            findings
                .push(finding.with_evidence(format!("{} of {} are in use", ports.used, ports.max)));
        }
        let was_full = new_table_full_drops > MAX_RACES_PER_SCAN
            || (self.findings.iter()).any(|finding| finding.id() == FindingId::FlowTableFull);
        let losses = [
            (
                FindingId::FlowTableFull,
                table_full_drops * u64::from(was_full || is_table_nearly_full),
                "packets of new connections were dropped, because the flow table was full",
            ),
            (
                FindingId::ConnectionsEvicted,
                evicted,
                "idle established connections were evicted, because the flow table was full",
            ),
            (
                FindingId::SnatPortsExhausted,
                snat_port_exhaustion_drops,
                "packets of new connections were dropped, because no source port to their backend was free",
            ),
            (
                FindingId::SynFlood,
                syn_flood_drops,
                "SYNs were dropped, because half-open connections piled up, so new connections to that \
                 service take a second longer",
            ),
        ];
        for (id, count, cause) in losses.into_iter().filter(|(_, count, _)| *count > 0) {
            findings.push(
                Finding::about_this_node(id, cause).with_evidence(format!("{count} recently")),
            );
        }
        self.findings = findings;
    }
}

impl LossCounters {
    fn read(datapath: &Datapath) -> Result<Self, DatapathError> {
        Ok(Self {
            evictions_by_state: datapath.stats().flow_eviction_counts_by_state()?,
            retries: datapath.stats().count_retries()?,
            table_full_drops: datapath
                .stats()
                .count_packets_with_verdict(Verdict::TableFull)?,
            snat_port_exhaustion_drops: datapath
                .stats()
                .count_packets_with_verdict(Verdict::PortsExhausted)?,
            syn_flood_drops: datapath
                .stats()
                .count_packets_with_verdict(Verdict::SynFlood)?,
        })
    }
}

impl RecentLosses {
    /// Records the counter's value at time `now`, and returns the number of recent losses.
    fn update(&mut self, total: u64, now: Instant) -> u64 {
        let added = total.saturating_sub(self.last_counter_value.replace(total).unwrap_or(total));
        if added > 0 {
            self.recent_loss_count += added;
            self.last_loss_at = Some(now);
        } else if self
            .last_loss_at
            .is_some_and(|last_loss_at| now - last_loss_at >= LOSS_WARNING_PERIOD)
        {
            self.recent_loss_count = 0;
        }
        self.recent_loss_count
    }
}

fn is_nearly_full(used: u32, max: u32) -> bool {
    u64::from(used) * 100 >= u64::from(max) * WARNING_PERCENT
}

/// Returns the usage of the SNAT port pool with the largest share in use. Pools of addresses that
/// new flows no longer get are skipped.
fn find_fullest_snat_port_pool(usage: &FlowTableUsage, image: &MapImage) -> Option<SnatPortUsage> {
    let devices = image.devices.values();
    let sources = devices.flat_map(|device| [device.snat_v4, device.snat_v6]);
    let mut port_counts: BTreeMap<_, u32> = sources
        .map(|source| (source.addr.to_ip(), source.port_count.into()))
        .collect();
    // The `src` of a route gets the range of `--snat-ports`. That of a `--snat-address` is the widest.
    if let Some(&host_port_count) = port_counts.values().filter(|count| **count > 0).min() {
        port_counts.extend(
            image
                .list_route_sources()
                .map(|source| (source.to_ip(), host_port_count)),
        );
    }
    let pools = usage.used_snat_port_count_by_pool.iter();
    let pools =
        pools.filter_map(|(pool, &used)| Some((pool, used, *port_counts.get(&pool.source)?)));
    let (pool, used, max) = pools
        .max_by_key(|&(pool, used, max)| ((u64::from(used) << 32).checked_div(max.into()), pool))?;
    Some(SnatPortUsage {
        source: pool.source,
        backend: pool.backend,
        protocol: Protocol::from_number(pool.protocol)?.name().to_owned(),
        used,
        max,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_loss_is_a_finding_until_five_minutes_after_the_last() {
        let (mut monitor, start) = (FlowTableMonitor::default(), Instant::now());
        let mut scan = |seconds, established_flow_count, counters: &LossCounters| {
            let usage = FlowTableUsage {
                max_flows: 100,
                established_flow_count,
                ..FlowTableUsage::default()
            };
            let now = start + Duration::from_secs(seconds);
            monitor.evaluate_scan(&usage, counters, &MapImage::default(), now);
            Vec::from_iter(monitor.list_findings().map(|finding| finding.id()))
        };
        let mut counters = LossCounters::default();
        assert_eq!(scan(0, 0, &counters), []);
        counters.evictions_by_state.insert("replied", 1);
        assert_eq!(scan(0, 0, &counters), []);

        counters.table_full_drops = 1;
        let (nearly_full, full) = (FindingId::FlowTableNearlyFull, FindingId::FlowTableFull);
        assert_eq!(scan(1, 100, &counters), [nearly_full, full]);
        counters.evictions_by_state.insert(ESTABLISHED, 1);
        let mut expected = vec![full, FindingId::ConnectionsEvicted];
        assert_eq!(scan(2, 0, &counters), expected);
        counters.snat_port_exhaustion_drops = 1;
        expected.push(FindingId::SnatPortsExhausted);
        assert_eq!(scan(3, 0, &counters), expected);
        counters.syn_flood_drops = 1;
        expected.push(FindingId::SynFlood);
        assert_eq!(scan(4, 0, &counters), expected);

        for expired in 0..=4 {
            assert_eq!(
                scan(300 + expired as u64, 0, &counters),
                expected[expired..]
            );
        }
    }

    #[test]
    fn drops_in_a_table_with_few_established_flows_are_reported_unless_races_explain_them() {
        let mut monitor = FlowTableMonitor::default();
        let usage = FlowTableUsage {
            max_flows: 100,
            ..FlowTableUsage::default()
        };
        let finding_counts = [0, 900, 1_800, 9_000].map(|table_full_drops| {
            let counters = LossCounters {
                table_full_drops,
                ..LossCounters::default()
            };
            monitor.evaluate_scan(&usage, &counters, &MapImage::default(), Instant::now());
            monitor.list_findings().count()
        });
        assert_eq!(finding_counts, [0, 0, 0, 1]);
    }

    #[test]
    fn losses_add_up_until_a_quiet_period_and_exclude_those_under_an_earlier_agent() {
        let (mut losses, start) = (RecentLosses::default(), Instant::now());
        let mut update =
            |total, seconds| losses.update(total, start + Duration::from_secs(seconds));
        assert_eq!(update(100, 0), 0);
        assert_eq!(update(103, 1), 3);
        assert_eq!(update(105, 200), 5);
        assert_eq!(update(105, 499), 5);
        assert_eq!(update(105, 500), 0);
        assert_eq!(update(106, 501), 1);
    }
}
