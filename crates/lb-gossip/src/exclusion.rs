//! The nodes whose endpoints get no new flows, because the node is down or may still be booting.

use std::{collections::BTreeMap, time::Instant};

use lb_group::member::MembershipView;
use lb_model::{
    DesiredState, Endpoint, EndpointCondition,
    timers::{
        BOOT_TIME, MAX_SUSPECTED_ISOLATION_TIME, MIN_REBOOT_TIME, PEER_RETURN_PERIOD,
        TICKS_WITH_PACKETS_TO_RULE_OUT_ISOLATION,
    },
};

/// The nodes whose endpoints get no new flows, because they are down or may still be booting.
#[derive(Debug, Default)]
pub struct ExcludedNodes {
    by_name: BTreeMap<String, Exclusion>,
    /// Set while this node hears no peer, and may itself be cut off. The excluded nodes' endpoints then
    /// keep their UDP flows.
    suspected_isolation: Option<SuspectedIsolation>,
}

#[derive(Clone, Copy, Debug)]
struct SuspectedIsolation {
    since: Instant,
    ticks_with_received_packets: u8,
    /// The time before which an answer of one peer says nothing about the others.
    peers_awaited_until: Instant,
}

#[derive(Clone, Copy, Debug)]
enum Exclusion {
    DownSince(Instant),
    BootingUntil(Instant),
}

impl ExcludedNodes {
    /// Excludes the nodes that `view` reports as down, and readmits those that have returned. Returns
    /// whether the endpoints of any node must be treated differently.
    ///
    /// Excludes no further nodes while this node has no carrier or `view` has not converged. The other
    /// nodes then only seem to be down, and removing their endpoints from the backend tables would
    /// misdirect connections once this node is back.
    pub fn update_from_membership_view(
        &mut self,
        view: &MembershipView,
        has_carrier: bool,
        now: Instant,
    ) -> bool {
        let count_before = self.by_name.len();
        // A peer's kernel may answer before its agent.
        let has_returned = (self.list_down_nodes())
            .any(|(name, _)| !view.down_since_by_node.contains_key(name))
            || (self.by_name.keys()).any(|name| view.members.contains_key(name));
        self.by_name.retain(|name, exclusion| {
            match (view.down_since_by_node.contains_key(name), *exclusion) {
                _ if view.members.contains_key(name) => return false,
                (true, _) => {}
                (false, Exclusion::DownSince(since)) if now - since >= MIN_REBOOT_TIME => {
                    *exclusion = Exclusion::BootingUntil(now + BOOT_TIME);
                }
                (false, Exclusion::DownSince(_)) => return false,
                (false, Exclusion::BootingUntil(until)) => return now < until,
            }
            true
        });
        let mut has_changed = self.by_name.len() < count_before;
        if let Some(suspected_isolation) =
            self.suspected_isolation.as_mut().filter(|_| has_returned)
        {
            suspected_isolation.peers_awaited_until = now + PEER_RETURN_PERIOD;
        }
        if !view.converged {
            return has_changed;
        }
        for (name, &since) in view.down_since_by_node.iter().filter(|_| has_carrier) {
            if self
                .by_name
                .insert(name.clone(), Exclusion::DownSince(since))
                .is_none()
            {
                has_changed = true;
                self.suspected_isolation = Some(SuspectedIsolation {
                    since: now,
                    ticks_with_received_packets: 0,
                    peers_awaited_until: now,
                });
            }
        }
        let is_resolved = |suspected_isolation: &mut SuspectedIsolation| {
            let hears_peer = !view.is_isolated() && !view.has_no_answer_since_failure;
            hears_peer && now >= suspected_isolation.peers_awaited_until
                || suspected_isolation.ticks_with_received_packets
                    >= TICKS_WITH_PACKETS_TO_RULE_OUT_ISOLATION
                || now - suspected_isolation.since >= MAX_SUSPECTED_ISOLATION_TIME
        };
        self.suspected_isolation.take_if(is_resolved).is_some() && !self.by_name.is_empty()
            || has_changed
    }

    /// Notes whether a packet has arrived from the LAN since the last tick.
    pub fn record_whether_tick_received_packets(&mut self, has_received_packets: bool) {
        if let Some(suspected_isolation) = &mut self.suspected_isolation {
            suspected_isolation.ticks_with_received_packets = suspected_isolation
                .ticks_with_received_packets
                .saturating_add(has_received_packets.into());
        }
    }

    /// Returns whether this node hears no peer and cannot tell yet whether they have failed or it is
    /// cut off itself.
    pub const fn may_this_node_be_isolated(&self) -> bool {
        self.suspected_isolation.is_some()
    }

    /// Returns the nodes that are down, each with the time at which the failure detector declared it
    /// down.
    pub fn list_down_nodes(&self) -> impl Iterator<Item = (&String, Instant)> {
        self.by_name
            .iter()
            .filter_map(|(name, exclusion)| match exclusion {
                Exclusion::DownSince(since) => Some((name, *since)),
                Exclusion::BootingUntil(_) => None,
            })
    }

    /// Returns whether `node` is down, and not merely booting.
    pub fn is_down(&self, node: &str) -> bool {
        matches!(self.by_name.get(node), Some(Exclusion::DownSince(_)))
    }

    /// Returns whether `node` is excluded.
    pub fn contains(&self, node: &str) -> bool {
        self.by_name.contains_key(node)
    }

    /// Removes the endpoints on excluded nodes that the source reports as not ready, which resets
    /// their connections. Kubernetes lists the pods of a dead node for as long as its Node exists.
    /// Call it before health checks mark endpoints as unhealthy.
    pub fn remove_unready_endpoints(&self, desired: &mut DesiredState) {
        if self.by_name.is_empty() || self.suspected_isolation.is_some() {
            return;
        }
        let is_gone = |endpoint: &Endpoint| {
            let node = endpoint.node.as_ref();
            endpoint.condition == EndpointCondition::Unhealthy
                && node.is_some_and(|node| self.contains(node))
        };
        desired.services.update_where(
            |_, service| service.endpoints.values().any(is_gone),
            |_, service| service.endpoints.retain(|_, endpoint| !is_gone(endpoint)),
        );
    }

    /// Marks the endpoints on excluded nodes as unhealthy, or only as draining while this node may
    /// itself be cut off from the network. Marks none of a service's endpoints if that would leave it
    /// without a usable one, because this node may be wrong about the other nodes being down.
    pub fn mark_endpoints_unhealthy(&self, effective_desired: &mut DesiredState) {
        if self.by_name.is_empty() {
            return;
        }
        let is_excluded = |endpoint: &Endpoint| {
            endpoint
                .node
                .as_ref()
                .is_some_and(|node| self.contains(node))
        };
        let remains_usable = |endpoint: &Endpoint| endpoint.is_usable() && !is_excluded(endpoint);
        effective_desired.services.update_where(
            |_, service| {
                service.endpoints.values().any(is_excluded)
                    && service.endpoints.values().any(remains_usable)
            },
            |_, service| {
                for endpoint in service
                    .endpoints
                    .values_mut()
                    .filter(|endpoint| is_excluded(endpoint))
                {
                    endpoint.condition = match self.suspected_isolation {
                        Some(_) if endpoint.condition != EndpointCondition::Unhealthy => {
                            EndpointCondition::Draining
                        }
                        _ => EndpointCondition::Unhealthy,
                    };
                }
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns whether the node is excluded after each step. A step is a time in seconds, whether the
    /// node is down, and whether this node has a carrier.
    fn follow_steps(steps: &[(u64, bool, bool)]) -> Vec<bool> {
        let (start, mut excluded) = (Instant::now(), ExcludedNodes::default());
        let follow_step = |&(seconds, is_down, has_carrier): &(u64, bool, bool)| {
            let mut view = MembershipView {
                converged: true,
                ..MembershipView::default()
            };
            view.down_since_by_node
                .extend(is_down.then(|| ("nuc02".to_owned(), start)));
            excluded.update_from_membership_view(
                &view,
                has_carrier,
                start + Duration::from_secs(seconds),
            );
            excluded.contains("nuc02")
        };
        steps.iter().map(follow_step).collect()
    }

    #[test]
    fn a_node_without_an_agent_returns_at_once_after_a_short_outage_and_later_after_a_long_one() {
        assert_eq!(
            follow_steps(&[(0, true, true), (1, false, true)]),
            [true, false]
        );
        let steps = [
            (0, true, true),
            (30, false, true),
            (89, false, true),
            (90, false, true),
        ];
        assert_eq!(follow_steps(&steps), [true, true, true, false]);
    }

    #[test]
    fn an_endpoint_is_removed_only_if_it_is_not_ready_and_its_node_is_down() {
        use EndpointCondition::{Ready, Unhealthy};
        let cases = [("down", Ready), ("down", Unhealthy), ("up", Unhealthy)];
        let endpoints = (1..).zip(cases).map(|(port, (node, condition))| {
            let endpoint = Endpoint {
                node: Some(node.to_owned()),
                condition,
                ..Endpoint::default()
            };
            (([10, 0, 0, 1], port).into(), endpoint)
        });
        let service = lb_model::Service {
            endpoints: endpoints.collect(),
            ..lb_model::Service::default()
        };
        let (mut desired, name) = (DesiredState::default(), lb_model::ServiceName("web".into()));
        desired.services.insert(name.clone(), service);
        let down = ("down".to_owned(), Exclusion::DownSince(Instant::now()));
        ExcludedNodes {
            by_name: [down].into(),
            suspected_isolation: None,
        }
        .remove_unready_endpoints(&mut desired);
        let remaining = desired.services[&name].endpoints.keys();
        assert!(remaining.map(|addr| addr.port()).eq([1, 3]));
    }

    #[test]
    fn the_first_peer_that_returns_after_an_isolation_does_not_prove_the_others_dead() {
        let (start, mut excluded) = (Instant::now(), ExcludedNodes::default());
        let mut is_in_doubt_at = |seconds, live: &[&str]| {
            let mut view = MembershipView {
                converged: true,
                ..MembershipView::default()
            };
            for name in ["nuc01", "nuc02", "nuc03"] {
                if live.contains(&name) {
                    let member = lb_group::member::Member {
                        address: ([192, 0, 2, 1], 7947).into(),
                        generation: 1,
                        state: std::sync::Arc::default(),
                    };
                    view.members.insert(name.to_owned(), member);
                } else {
                    view.down_since_by_node.insert(name.to_owned(), start);
                }
            }
            excluded.update_from_membership_view(&view, true, start + Duration::from_secs(seconds));
            excluded.may_this_node_be_isolated()
        };
        assert!(is_in_doubt_at(0, &["nuc01"]));
        assert!(is_in_doubt_at(9, &["nuc01", "nuc02"]));
        assert!(is_in_doubt_at(10, &["nuc01", "nuc02"]));
        assert!(!is_in_doubt_at(11, &["nuc01", "nuc02"]));

        // A single failure needs no such time.
        assert!(!is_in_doubt_at(20, &["nuc01", "nuc02", "nuc03"]));
        assert!(!is_in_doubt_at(21, &["nuc01", "nuc02"]));
    }

    #[test]
    fn a_node_without_a_carrier_excludes_no_other_node() {
        assert_eq!(
            follow_steps(&[(0, true, false), (1, true, true)]),
            [false, true]
        );
    }
}
