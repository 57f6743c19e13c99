//! The differences that the twins may show. Each has a row in the manual's table, which also says how long it may last.
//!
//! They concern the clients of a frontend, or a setting. Nothing excuses another fate of the host's other traffic.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddrV4,
    sync::LazyLock,
    time::Duration,
};

use crate::{
    firewall::{RuleSet, Tool},
    plan::{Family, Machine, SERVER_PORTS, find_host_by_address},
    probes::{Fate, Observation, Probe},
    sequence::{EndPoint, OutageCause, RoutingRule, State, Step, Vpn},
    settings::strip_chosen_ipv6_priority,
};

const PAGE: &str = include_str!("../../../docs/keepalived.md");
/// The time for the test's own work, such as the end of a step on the second host. It extends only the delays that the
/// table names.
const ALLOWANCE: Duration = Duration::from_secs(1);

/// The longest duration of each exception in the manual. `None` means that it lasts.
pub(crate) static DOCUMENTED: LazyLock<BTreeMap<&str, Option<Duration>>> = LazyLock::new(|| {
    let (_, section) = PAGE.split_once("\n## Differences\n").unwrap();
    let rows = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
    rows.map(|(identifier, cells)| {
        let limit = cells.split('|').nth(1).unwrap().trim().strip_suffix(" s");
        (
            identifier,
            limit.map(|seconds| Duration::from_secs(seconds.parse().unwrap())),
        )
    })
    .collect()
});

/// The identifier of an exception, and the function that recognizes it. Those that last come first.
type Exception = (&'static str, fn(&Difference<'_>) -> bool);

pub(crate) const EXCEPTIONS: [Exception; 17] = [
    ("standby", |difference| difference.is_judged_by_standby()),
    ("own-clients", |difference| {
        difference.is_unfiltered_own_client()
    }),
    ("container-forwarding", |difference| {
        difference.is_container_without_way_to_backend()
    }),
    ("ipv6-address-type", |difference| {
        difference.is_beside_ipv6_address_test()
    }),
    ("ipv6-full-tunnel", |difference| {
        difference.is_answered_outside_tunnel()
    }),
    ("ipv6-reject", |difference| {
        difference.is_refused_past_source_rule()
    }),
    ("no-agent", |difference| {
        difference.is_on_host_without_agent()
    }),
    ("flush-ruleset", |difference| difference.follows_flush()),
    ("first-rule", |difference| difference.follows_first_rule()),
    ("first-address-test", |difference| {
        difference.follows_first_address_test()
    }),
    ("routing-rule", |difference| {
        difference.follows_routing_rule()
    }),
    ("shut-frontend", |difference| {
        difference.follows_election_by_firewall()
    }),
    ("takeover", |difference| difference.follows_takeover()),
    ("returning-address", |difference| {
        difference.follows_return_of_address()
    }),
    ("edit", |difference| difference.follows_edit()),
    ("ip-forwarding", |difference| {
        difference.follows_end_of_forwarding()
    }),
    ("new-interface", |difference| {
        difference.follows_new_interface()
    }),
];

/// The identifier of an exception, and the function that recognizes a setting which only one twin has after
/// `naru detach`. It also gets the other twin's settings.
type SettingException = (&'static str, fn(&str, &BTreeSet<String>) -> bool);

pub(crate) const SETTING_EXCEPTIONS: [SettingException; 2] = [
    ("rule-priority", is_renumbered_ipv6_rule),
    ("conntrack", is_raised_conntrack_sysctl),
];

/// Returns the identifier of the exception for a `setting` that is not among the `others`.
pub(crate) fn find_setting_exception(
    setting: &str,
    others: &BTreeSet<String>,
) -> Option<&'static str> {
    let applies = |(identifier, recognizes): &SettingException| {
        DOCUMENTED.contains_key(identifier) && recognizes(setting, others)
    };
    SETTING_EXCEPTIONS
        .into_iter()
        .find(applies)
        .map(|(identifier, _)| identifier)
}

fn is_renumbered_ipv6_rule(setting: &str, others: &BTreeSet<String>) -> bool {
    let mut other_rules = others
        .iter()
        .filter_map(|other| strip_chosen_ipv6_priority(other));
    strip_chosen_ipv6_priority(setting).is_some_and(|rule| other_rules.any(|other| other == rule))
}

fn is_raised_conntrack_sysctl(setting: &str, _: &BTreeSet<String>) -> bool {
    let names = [
        "timeout_close_wait",
        "timeout_unacknowledged",
        "ignore_invalid_rst",
    ];
    names
        .iter()
        .any(|name| setting.starts_with(&format!("net.netfilter.nf_conntrack_tcp_{name} ")))
}

/// A step, and what the twins have shown around it.
pub(crate) struct Circumstances<'a> {
    pub(crate) end_point: EndPoint,
    pub(crate) step: &'a Step,
    pub(crate) before: &'a State,
    pub(crate) after: &'a State,
    pub(crate) naru_before: &'a Observation,
    pub(crate) peers: &'a Observation,
    /// The time from the end of the step to the start of Naru's requests, less the hosts' waits for a CPU.
    pub(crate) elapsed: Duration,
    /// The time since the last step that has changed the firewall, less the waits for a CPU. The election may react only
    /// during the next step.
    pub(crate) since_firewall_change: Option<Duration>,
}

pub(crate) struct Difference<'a> {
    pub(crate) circumstances: &'a Circumstances<'a>,
    pub(crate) probe: Probe,
    pub(crate) naru: Fate,
    pub(crate) peers: Fate,
}

impl Difference<'_> {
    /// Returns the identifier of the exception that covers this difference at this time.
    pub(crate) fn find_exception(&self) -> Option<&'static str> {
        let applies = |(identifier, recognizes): &Exception| {
            let limit = DOCUMENTED.get(identifier).copied();
            let is_in_time = |limit: Duration| self.circumstances.elapsed < limit + ALLOWANCE;
            limit.is_some_and(|limit| limit.is_none_or(is_in_time)) && recognizes(self)
        };
        let exception = EXCEPTIONS
            .into_iter()
            .filter(|_| self.probe.is_for_frontend())
            .find(applies);
        exception.map(|(identifier, _)| identifier)
    }

    /// Returns the host whose programs take the request in Naru's twin.
    fn find_balancer(&self) -> usize {
        let of_address = find_host_by_address((*self.probe.destination.ip()).into());
        self.probe
            .client
            .find_host()
            .or(of_address)
            .unwrap_or(self.circumstances.after.owner())
    }

    /// Returns the fate that the client would have if keepalived had the virtual IP on the client's host. The hosts
    /// have the same rules, so that is the fate of the owner's client of the same kind.
    fn find_fate_at_owner(&self) -> Fate {
        let owner = self.circumstances.after.owner();
        let client = match self.probe.client {
            Machine::VpnPeer(_) => Machine::VpnPeer(owner),
            Machine::Neighbour(_) => Machine::Neighbour(owner),
            Machine::Container(_) => Machine::Container(owner),
            other => other,
        };
        match self.probe.is_for_vip() {
            true => {
                self.circumstances.peers[&Probe {
                    client,
                    ..self.probe
                }]
            }
            false => self.peers,
        }
    }

    /// Returns whether Naru serves a client that the firewall shuts out.
    fn is_leak(&self) -> bool {
        self.naru.is_served()
            && !self.find_fate_at_owner().is_served()
            && self.circumstances.after.firewall.is_some()
    }

    fn is_judged_by_standby(&self) -> bool {
        self.naru == self.find_fate_at_owner()
    }

    fn is_unfiltered_own_client(&self) -> bool {
        matches!(self.probe.client, Machine::Host(_))
            && self.naru.is_served()
            && !self.peers.is_served()
    }

    fn is_container_without_way_to_backend(&self) -> bool {
        let direct = Probe {
            destination: SocketAddrV4::new(Machine::Server.address(), SERVER_PORTS[0]),
            ..self.probe
        };
        matches!(self.probe.client, Machine::Container(_))
            && !self
                .circumstances
                .after
                .backend
                .address()
                .ip()
                .is_loopback()
            && self.naru == Fate::Unanswered
            && self.circumstances.peers[&direct] == Fate::Unanswered
    }

    fn is_beside_ipv6_address_test(&self) -> bool {
        self.is_leak()
            && self.probe.is_for_vip()
            && self.probe.family == Family::Ipv6
            && self.circumstances.after.has_docker_rules
    }

    /// Recognizes a far client that is served as the firewall would serve it without the tunnel.
    fn is_answered_outside_tunnel(&self) -> bool {
        let Circumstances { after, .. } = self.circumstances;
        (self.probe.client, self.probe.family, after.vpn)
            == (Machine::Far, Family::Ipv6, Some(Vpn::FullTunnel))
            && self.naru.is_served()
            && self.peers == Fate::Unanswered
            && after.admits_far_client(self.probe.destination)
    }

    fn is_refused_past_source_rule(&self) -> bool {
        matches!(
            self.probe.client,
            Machine::VpnPeer(_) | Machine::Neighbour(_)
        ) && (self.probe.is_for_vip() && self.probe.family == Family::Ipv6)
            && self
                .circumstances
                .after
                .routing_rules
                .contains(&RoutingRule::FromLan)
            && (self.naru, self.find_fate_at_owner()) == (Fate::Refused, Fate::Unanswered)
    }

    fn is_on_host_without_agent(&self) -> bool {
        let state = self.circumstances.after;
        let is_down = |(host, cause)| {
            host == self.find_balancer() && matches!(cause, OutageCause::Stop | OutageCause::Kill)
        };
        state.has_changed_in_outage && state.outage.is_some_and(is_down)
    }

    fn follows_flush(&self) -> bool {
        let Circumstances {
            end_point,
            step,
            after,
            ..
        } = self.circumstances;
        !self.naru.is_served() && *end_point == EndPoint::Table && after.is_flushed_by(step)
    }

    fn follows_first_rule(&self) -> bool {
        let Circumstances {
            step,
            before,
            after,
            naru_before,
            elapsed,
            ..
        } = self.circumstances;
        // Only iptables-legacy changes its rules without a notification.
        let is_polled =
            (after.firewall.as_ref()).is_some_and(|rule_set| rule_set.tool == Tool::IptablesLegacy);
        if !matches!(step, Step::LoadFirewall(_) | Step::Ban(_))
            || !is_polled && *elapsed >= ALLOWANCE / 2
        {
            return false;
        }
        let has_route_to_far = before.vpn != Some(Vpn::FullTunnel)
            && !before.routing_rules.contains(&RoutingRule::ToFarNetwork);
        let mut witnesses = [Machine::Client]
            .into_iter()
            .chain(has_route_to_far.then_some(Machine::Far));
        let has_filtered = witnesses.any(|client| {
            naru_before
                .get(&Probe {
                    client,
                    ..self.probe
                })
                .is_some_and(|fate| !fate.is_served())
        });
        self.is_leak() && !has_filtered
    }

    fn follows_first_address_test(&self) -> bool {
        let Circumstances {
            step,
            before,
            after,
            ..
        } = self.circumstances;
        let has_new_rule = |has_rule: fn(&RuleSet) -> bool| {
            after.firewall.as_ref().is_some_and(has_rule)
                && !before.firewall.as_ref().is_some_and(has_rule)
        };
        matches!(step, Step::LoadFirewall(_))
            && (self.probe.is_for_vip() && self.probe.family == Family::Ipv4)
            && self.naru == Fate::Unanswered
            && (has_new_rule(|rule_set| rule_set.tests_address_type)
                || has_new_rule(RuleSet::rejects) && self.find_fate_at_owner() == Fate::Refused)
    }

    fn follows_routing_rule(&self) -> bool {
        matches!(
            self.circumstances.step,
            Step::RoutingRule(_) | Step::Vpn(Vpn::FullTunnel)
        ) && (self.probe.is_for_vip() && self.probe.family == Family::Ipv6)
            && self.naru == Fate::Unanswered
    }

    /// Recognizes a client that the other host serves, after a change of the firewall.
    fn follows_election_by_firewall(&self) -> bool {
        let [naru, peers] = [self.naru, self.peers].map(|fate| match fate {
            Fate::Balanced { backend_port, .. } => Some(backend_port),
            _ => None,
        });
        let times = self
            .circumstances
            .since_firewall_change
            .zip(DOCUMENTED["shut-frontend"]);
        times.is_some_and(|(elapsed, limit)| elapsed < limit + ALLOWANCE)
            && self.probe.is_for_vip()
            && naru.is_some()
            && naru == peers
    }

    fn follows_takeover(&self) -> bool {
        let is_outside_client = self.probe.client.find_host().is_none();
        let may_move = match self.circumstances.step {
            Step::Start | Step::Restart(_) | Step::Outage(..) | Step::Recover => {
                self.probe.is_for_vip() && is_outside_client
            }
            Step::InterruptAddresses(..) | Step::InterruptLink(_) | Step::Bridge => true,
            _ => false,
        };
        may_move && !self.is_leak()
    }

    fn follows_return_of_address(&self) -> bool {
        matches!(
            self.circumstances.step,
            Step::InterruptAddresses(..) | Step::InterruptLink(_) | Step::Bridge
        ) && self.is_leak()
            && self.probe.family == Family::Ipv6
            && self.circumstances.after.has_docker_rules
    }

    fn follows_edit(&self) -> bool {
        let Circumstances {
            step, naru_before, ..
        } = self.circumstances;
        match step {
            Step::NewAddress => !naru_before.contains_key(&self.probe) && !self.is_leak(),
            Step::Edit(_) => naru_before.get(&self.probe) == Some(&self.naru),
            _ => false,
        }
    }

    fn follows_end_of_forwarding(&self) -> bool {
        let Circumstances { before, after, .. } = self.circumstances;
        before.has_ip_forwarding && !after.has_ip_forwarding && self.naru == Fate::Unanswered
    }

    fn follows_new_interface(&self) -> bool {
        let Circumstances {
            step, naru_before, ..
        } = self.circumstances;
        matches!(step, Step::Vpn(_) | Step::SecondUplink | Step::Container)
            && !naru_before.contains_key(&self.probe)
            && !self.is_leak()
    }
}
