//! Faults of Naru that the scenarios find, and that are not fixed yet.
//!
//! An entry excuses only some kinds of finding, in scenarios with certain values, and nothing in
//! the [`FIXED_FAILURES`].

use libtest_mimic::Failed;
use naru_lab::scenario::{
    Scenario,
    Value::{self, *},
    Values,
};

use crate::finding::{
    Finding,
    Kind::{self, *},
};

pub struct KnownFailure {
    pub description: &'static str,
    /// A scenario can show the fault if it has one value of each list.
    pub values: &'static [&'static [Value]],
    /// The kinds of finding that the fault causes.
    pub kinds: &'static [Kind],
    /// If not empty, only findings with one of these clients or kinds of traffic are excused.
    pub victims: &'static [Value],
}

pub const KNOWN_FAILURES: &[KnownFailure] = &[KnownFailure {
    description: "When the switch returns, a datagram can reach a node that has taken the address over and has not \
                      heard the owner yet. It gives the flow a new backend, because waiting for an owner that seems \
                      dead would pause the UDP flows in each failover between two hosts",
    values: &[&[FastHeartbeat], &[UdpFlow], &[SwitchOutage]],
    kinds: &[UdpMoved],
    victims: &[UdpFlow],
}];

/// Scenarios that have shown a fault which needs more than a pair of values. They run with the pairs.
pub const FIXED_FAILURES: &[&str] = &[
    "manifests bridged-uplink br-netfilter firewall direct plain-server bridged-guest download agent-stopped",
    "join plain-server chat agent-stopped",
    "manifests nat-from-vip bridged-pod udp-flow agent-stopped",
    "manifests third-node mac-filter dsr bridged-pod chat agent-killed",
    "manifests bridged-pod udp-flow address-changed",
    "manifests mac-filter plain-server chat agent-stopped",
    "file bridged-pod chat port-widened",
    "floating-service third-node fast-heartbeat bridged-uplink two-networks masquerade mac-filter dsr \
     least-connections affinity source-ranges ipv6 udp vm-pod lan-client node-client port-widened",
    "manifests dsr maglev bridged-pod chat udp-flow port-widened",
    "floating-service nat-from-vip plain-server chat agent-stopped",
    "floating-service bridged-pod chat owner-cut-off",
    "floating heartbeat-cable host-network owner-cut-off",
    "floating-service heartbeat-cable bridged-uplink dnat ipv6 plain-server owner-cut-off",
    "join heartbeat-cable plain-server chat cable-pulled",
    "floating heartbeat-cable host-network pod-client detached",
    "floating-service clients-on-owner vpn udp plain-server vpn-client udp-flow detached",
    "floating heartbeat-cable clients-on-owner host-network nat-guest cable-pulled",
    "dnat health-check plain-server routed-client cable-pulled",
    "join third-node second-card bridged-pod download powered-off",
    "join udp host-network routed-client udp-flow backends-drained",
    "join clients-on-owner firewall source-ranges bridged-pod node-client agent-killed",
    "join nat-from-vip bridged-pod chat agent-killed",
    "join nat-from-vip plain-server chat agent-killed",
    "join third-node fast-heartbeat udp host-network node-client udp-flow switch-outage",
    "file localhost host-network nat-guest",
    "floating-service vpn host-network vpn-client half-closed cable-pulled",
    "floating heartbeat-cable bridged-uplink ipv6 host-network bridged-guest nat-guest udp-flow cable-pulled",
    "random-nat least-connections routed-client chat server-dies",
    "join random-nat dsr least-connections host-network routed-client chat server-dies",
    "one-query udp server-dies",
    "node-client server-dies",
    "join two-networks policy-routing dsr ipv6 host-network routed-client",
    "floating heartbeat-cable clients-on-owner bridged-uplink host-network bridged-guest owner-cut-off",
    "join direct maglev health-check plain-server udp-flow powered-off",
    "file firewall host-network detached",
    "file bridged-uplink firewall port-range localhost host-network bridged-guest",
    "file two-networks dnat wildcard routed-client",
    "file two-networks second-card firewall dnat wildcard node-client cable-pulled",
    "file bridged-uplink two-networks wildcard localhost host-network routed-client bridged-guest",
    "join nat-from-vip host-network lan-client node-client chat cable-pulled",
    "floating-service heartbeat-cable clients-on-owner bridged-uplink two-networks firewall mac-filter rate-limit \
     dnat source-ranges wildcard udp bridged-guest nat-guest chat upload switch-outage",
    "floating heartbeat-cable clients-on-owner br-netfilter firewall mac-filter random-nat udp host-network \
     lan-client routed-client nat-guest busy-then-idle udp-flow switch-outage",
];

impl KnownFailure {
    pub fn applies_to(&self, values: Values) -> bool {
        self.values.iter().all(|list| values.has_any(list))
    }

    /// Returns whether the fault can hide another one that needs these values.
    pub fn can_hide(&self, values: &[Value]) -> bool {
        self.victims.is_empty() || values.iter().any(|value| self.victims.contains(value))
    }

    pub fn excuses(&self, scenario: Scenario, finding: &Finding) -> bool {
        // A fault that breaks young chats also breaks a request that happens to be under way.
        let traffic = match (finding.kind, finding.traffic) {
            (Broken, Some(Tcp)) => Some(Chat),
            (_, traffic) => traffic,
        };
        let mut subjects = finding.client.iter().chain(&traffic);
        self.applies_to(scenario.values())
            && !is_fixed_failure(scenario)
            && self.kinds.contains(&finding.kind)
            && (self.victims.is_empty() || subjects.any(|subject| self.victims.contains(subject)))
    }
}

/// Returns whether `scenario` is kept for a fault that it once showed. An excuse could hide that very fault.
fn is_fixed_failure(scenario: Scenario) -> bool {
    let mut fixed = FIXED_FAILURES
        .iter()
        .map(|text| text.parse::<Scenario>().unwrap());
    fixed.any(|fixed| fixed.values() == scenario.values())
}

/// Checks that each known failure excuses its own findings, but none in a fixed failure.
pub fn check_excuses() -> Result<(), Failed> {
    for known in KNOWN_FAILURES {
        let mut finding = Finding::new(known.kinds[0], "");
        finding.client = known.victims.first().copied();
        let values = known.values.iter().map(|list| list[0]);
        let scenario = Values::from_iter(values)
            .complete()
            .ok_or("no such scenario")?;
        assert!(known.excuses(scenario, &finding), "{}", known.description);
        for fixed in FIXED_FAILURES {
            assert!(!known.excuses(fixed.parse()?, &finding), "{fixed}");
        }
    }
    Ok(())
}
