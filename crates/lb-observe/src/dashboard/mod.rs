//! Derives display data from two consecutive samples of the agent: traffic rates, and how long each
//! VIP has had its owner. `naru top` and the status page render this data.

mod cluster;
pub mod format;
mod rates;
mod sample;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::Hash,
    net::IpAddr,
    time::Instant,
};

use lb_api::{Service, VerdictCount};
use lb_common::{Verdict, verdict::PacketAction};
use lb_findings::Severity;
use lb_model::Frontend;

use self::rates::rate_per_second;
pub use self::{
    cluster::ClusterNodes,
    rates::TrafficRates,
    sample::{AgentSample, Timestamped, UNEXPECTED_REPLY},
};

/// The data that `naru top` and the status page display: the latest sample, and the rates since the
/// previous sample.
pub struct Dashboard {
    /// The latest sample from the agent.
    pub latest_sample: AgentSample,
    /// The traffic rates of each service, in the order of `latest_sample.services`.
    pub service_rates: Vec<Option<TrafficRates>>,
    /// The traffic rates of each backend, in the order of `latest_sample.backends`.
    pub backend_rates: Vec<Option<TrafficRates>>,
    /// The packets and bits per second of each packet verdict, in the order of
    /// `latest_sample.verdict_counts`.
    pub packet_and_bit_rates_by_verdict: Vec<Option<(f64, f64)>>,
    /// The sum of the rates of all services. `None` for the first sample.
    pub total_rates: Option<TrafficRates>,
    /// Dropped packets per second. `None` for the first sample.
    pub dropped_packets_per_second: Option<f64>,
    /// The owner of every VIP that a service uses or a node announces. Node port addresses are
    /// excluded.
    pub vip_owners: BTreeMap<IpAddr, VipOwnership>,
    /// The nodes behind the dashboard of a whole cluster. `None` for that of one node.
    pub cluster_nodes: Option<ClusterNodes>,
}

/// The node that announces a VIP, and since when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipOwnership {
    /// The name of the announcing node. `None` if no node announces the VIP.
    pub owner: Option<String>,
    /// The time of the first sample that showed this owner.
    pub owner_first_seen_at: Instant,
    /// Whether an earlier sample showed a different owner. If false, the node may have owned the
    /// VIP since before `owner_first_seen_at`.
    pub owner_change_observed: bool,
}

impl Dashboard {
    /// Builds the dashboard from a new sample, computing rates against the `previous` dashboard if
    /// there is one.
    pub fn new(sample: AgentSample, previous: Option<&Self>) -> Self {
        let old = previous.map(|dashboard| &dashboard.latest_sample);
        let service_rates = compute_rates(
            &sample.services,
            old.map(|sample| &sample.services),
            service_key,
            |old, current, seconds| {
                TrafficRates::from_counter_readings(&old?.traffic, &current.traffic, seconds)
            },
        );
        let backend_rates = compute_rates(
            &sample.backends,
            old.map(|sample| &sample.backends),
            |backend| (backend.service.clone(), backend.id.clone()),
            |old, current, seconds| {
                TrafficRates::from_counter_readings(&old?.traffic, &current.traffic, seconds)
            },
        );
        let verdict_rates = compute_rates(
            &sample.verdict_counts,
            old.map(|sample| &sample.verdict_counts),
            |count| (count.hook.clone(), count.verdict.clone()),
            // A verdict that is missing from the previous sample had a count of zero.
            |old, current, seconds| {
                let (packets, bytes) = old.map_or((0, 0), |count| (count.packets, count.bytes));
                let bits = 8.0 * rate_per_second(bytes, current.bytes, seconds)?;
                Some((rate_per_second(packets, current.packets, seconds)?, bits))
            },
        );
        let dropped = |(count, rate): (&VerdictCount, &Option<(f64, f64)>)| {
            let is_drop = verdict_by_name(&count.verdict)
                .is_some_and(|verdict| verdict.fate() == PacketAction::Drop);
            rate.filter(|_| is_drop).map(|(packets, _)| packets)
        };
        let counts_with_rates = sample.verdict_counts.value.iter().zip(&verdict_rates);
        Self {
            total_rates: previous
                .map(|_| TrafficRates::sum(service_rates.iter().flatten().copied())),
            dropped_packets_per_second: previous
                .map(|_| counts_with_rates.filter_map(dropped).sum()),
            vip_owners: track_vip_owners(&sample, previous),
            service_rates,
            backend_rates,
            packet_and_bit_rates_by_verdict: verdict_rates,
            latest_sample: sample,
            cluster_nodes: None,
        }
    }

    /// Returns the texts of the group's findings that have this severity.
    pub fn describe_findings(&self, severity: Severity) -> Vec<String> {
        let status = &self.latest_sample.status.value;
        let causes = status
            .list_causes()
            .into_iter()
            .filter(|cause| cause.severity() == severity);
        causes.map(|cause| status.describe_cause(&cause)).collect()
    }
}

/// Computes the rate of each item in `current` against the item with the same key in `previous`.
fn compute_rates<T, K: Hash + Eq, R>(
    current: &Timestamped<Vec<T>>,
    previous: Option<&Timestamped<Vec<T>>>,
    key: impl Fn(&T) -> K,
    rate: impl Fn(Option<&T>, &T, f64) -> Option<R>,
) -> Vec<Option<R>> {
    let Some(previous) = previous else {
        return current.value.iter().map(|_| None).collect();
    };
    let seconds = current
        .received_at
        .saturating_duration_since(previous.received_at)
        .as_secs_f64();
    let old: HashMap<K, &T> = previous
        .value
        .iter()
        .map(|item| (key(item), item))
        .collect();
    let rate_of = |item| rate(old.get(&key(item)).copied(), item, seconds);
    current.value.iter().map(rate_of).collect()
}

/// Returns a unique key for a service port. It includes the first frontend, because a port can be
/// listed twice with different frontends.
pub fn service_key(service: &Service) -> String {
    let first = service
        .frontends
        .first()
        .or(service.in_cluster_frontends.first());
    format!("{} {}", service.name, first.map_or("", String::as_str))
}

/// Looks up a verdict by name. Returns `None` for a verdict that only a newer agent knows.
pub fn verdict_by_name(name: &str) -> Option<Verdict> {
    Verdict::ALL
        .iter()
        .find(|verdict| verdict.name() == name)
        .copied()
}

/// Returns the VIPs of a service, excluding its node port frontends.
pub fn service_vips(service: &Service) -> BTreeSet<IpAddr> {
    let frontends = service
        .frontends
        .iter()
        .filter_map(|frontend| Frontend::parse(frontend));
    let vip_frontends =
        frontends.filter(|frontend| Some(frontend.addr.port()) != service.node_port);
    vip_frontends.map(|frontend| frontend.addr.ip()).collect()
}

fn track_vip_owners(
    sample: &AgentSample,
    previous: Option<&Dashboard>,
) -> BTreeMap<IpAddr, VipOwnership> {
    let status = &sample.status.value;
    let mut owners: BTreeMap<IpAddr, Option<String>> = BTreeMap::new();
    let served = sample.services.value.iter().flat_map(service_vips);
    owners.extend(served.map(|ip| (ip, None)));
    owners.extend(
        status
            .list_owners()
            .into_iter()
            .map(|(ip, node)| (ip, Some(node.clone()))),
    );
    let with_history = |(ip, owner): (IpAddr, Option<String>)| {
        let known = previous.and_then(|dashboard| dashboard.vip_owners.get(&ip));
        let unchanged = known.filter(|ownership| ownership.owner == owner).cloned();
        let ownership = unchanged.unwrap_or(VipOwnership {
            owner,
            owner_first_seen_at: sample.status.received_at,
            owner_change_observed: previous.is_some(),
        });
        (ip, ownership)
    };
    owners.into_iter().map(with_history).collect()
}
