use std::{net::Ipv4Addr, time::Duration};

use lb_model::{DesiredState, Endpoint, Frontend, Node, Service, ServiceName, TrafficPolicy};

use super::*;
use crate::election::{EXCLUDE_LB_LABEL, vip_groups};

const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A group in which `a` owns [`IP`], and `b` is its standby.
struct Group {
    members: BTreeMap<String, MemberElectionState>,
    obstacles: BTreeMap<String, BTreeMap<IpAddr, Obstacle>>,
    absent: Vec<(String, Absence, Option<MemberElectionState>)>,
    desired: DesiredState,
    does_standby_fail_checks: bool,
    redundancy: Redundancy,
    now: Instant,
}

impl Group {
    fn with_floating_address() -> Self {
        let mut group = Self {
            members: BTreeMap::new(),
            obstacles: BTreeMap::new(),
            absent: Vec::new(),
            desired: DesiredState::default(),
            does_standby_fail_checks: false,
            redundancy: Redundancy::default(),
            now: Instant::now(),
        };
        group.member("a").announced_vips.insert(IP);
        group.member("b");
        group
    }

    /// Creates the group with a service on [`IP`] that has a pod on each of `pod_nodes`.
    fn with_service(policy: TrafficPolicy, pod_nodes: &[&str]) -> Self {
        let mut group = Self::with_floating_address();
        group.add_service(IP, policy, pod_nodes);
        group
    }

    fn add_service(&mut self, ip: IpAddr, policy: TrafficPolicy, pod_nodes: &[&str]) {
        let endpoints = (1..).zip(pod_nodes).map(|(host, node)| {
            let endpoint = Endpoint {
                node: Some((*node).to_owned()),
                ..Endpoint::default()
            };
            (([10, 0, 0, host], 80).into(), endpoint)
        });
        let service = Service {
            frontends: Frontend::parse(&format!("{ip}:80/tcp"))
                .into_iter()
                .collect(),
            endpoints: endpoints.collect(),
            external_policy: policy,
            ..Service::default()
        };
        (self.desired.services).insert(ServiceName(ip.to_string()), service);
        self.member("a").announced_vips.insert(ip);
    }

    fn member(&mut self, name: &str) -> &mut MemberElectionState {
        let state = || MemberElectionState {
            priority_by_floating_address: [(IP, 0)].into(),
            ..MemberElectionState::default()
        };
        self.members.entry(name.to_owned()).or_insert_with(state)
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.desired.nodes.entry(name.to_owned()).or_default()
    }

    fn withhold(&mut self, name: &str, obstacle: Option<Obstacle>) {
        self.member(name).unservable_vips.insert(IP);
        let obstacles = obstacle.map(|obstacle| (IP, obstacle));
        (self.obstacles).insert(name.to_owned(), obstacles.into_iter().collect());
    }

    fn fail_check(&mut self, name: &str) {
        self.withhold(name, Some(Obstacle::Check("port 80 is closed".to_owned())));
    }

    fn remove(&mut self, name: &str, absence: Absence) {
        let state = self.members.remove(name);
        self.absent.push((name.to_owned(), absence, state));
    }

    /// Lets `seconds` pass in the present state, and returns the findings.
    fn wait(&mut self, seconds: u64) -> String {
        let mut groups = vip_groups(&self.desired);
        groups.entry(IP).or_insert_with(|| {
            let mut group = VipGroup::from_address(IP);
            group.floating_ip = Some(IP);
            group
        });
        let absent = self.absent.iter().map(|(name, absence, state)| AbsentNode {
            name,
            absence: *absence,
            last_state: state.as_ref(),
        });
        let inputs = Inputs {
            context: ElectionContext {
                members: &self.members,
                nodes: &self.desired.nodes,
                no_preempt: false,
                ignore_exclude_from_lb_label: false,
            },
            obstacles_by_node: self.obstacles.iter().collect(),
            absent_nodes: absent.collect(),
            groups: &groups,
            addresses_whose_standby_fails_checks: BTreeSet::from_iter(
                self.does_standby_fail_checks.then_some(IP),
            ),
        };
        self.redundancy.update(&inputs, self.now);
        self.now += Duration::from_secs(seconds);
        self.redundancy.update(&inputs, self.now);
        let findings = self.redundancy.list_findings();
        Vec::from_iter(findings.iter().map(Finding::to_string)).join("\n")
    }
}

/// A name for a case, and the change that brings it about.
type Case = (&'static str, fn(&mut Group));

#[test]
fn a_failing_standby_is_named_with_its_reason_until_another_node_can_take_over() {
    let mut group = Group::with_floating_address();
    assert_eq!(group.wait(60), "");
    group.fail_check("b");
    assert_eq!(group.wait(4), "");
    assert_eq!(
        group.wait(1),
        "no node can take over 192.0.2.1 from a, because b fails a health check (on b, port 80 is \
         closed); repair that before a fails too, or set `standby_fails_checks: true` if only the \
         owner is meant to pass"
    );
    assert!(group.redundancy.list_addresses_without_standby().eq([IP]));
    group.member("c").in_rejoin_hold_down = true;
    assert_eq!(group.wait(0), "");
}

#[test]
fn each_fault_of_the_last_standby_is_reported() {
    let cases: [Case; 7] = [
        ("b does not answer", |group| {
            group.remove("b", Absence::Lost);
        }),
        ("the agent of b has stopped", |group| {
            group.members.remove("b");
            group.absent.push(("b".to_owned(), Absence::Stopped, None));
        }),
        ("on b, eth0 is down", |group| {
            group.does_standby_fail_checks = true;
            group.withhold("b", Some(Obstacle::Fault("eth0 is down".to_owned())));
        }),
        ("NetworkUnavailable", |group| {
            group.node("b").network_unavailable = true;
        }),
        // With `keep_if_all_hosts_fail`, a failing host stays eligible.
        ("b fails a health check", |group| {
            group.fail_check("b");
            group.member("b").unservable_vips.clear();
            group.member("b").vips_failing_self_test.insert(IP);
        }),
        ("because b fails a health check (", |group| {
            group.fail_check("b");
            group.member("c").in_maintenance = true;
        }),
        ("b does not answer", |group| {
            *group = Group::with_service(TrafficPolicy::Local, &["a", "b"]);
            group.remove("b", Absence::Lost);
        }),
    ];
    for (expected, change) in cases {
        let mut group = Group::with_floating_address();
        change(&mut group);
        let findings = group.wait(5);
        assert!(findings.contains(expected), "{expected}: {findings}");
    }
}

#[test]
fn intended_states_are_no_lost_redundancy() {
    let cases: [Case; 13] = [
        ("a single host", |group| {
            group.members.remove("b");
        }),
        ("the policy Local with one pod", |group| {
            *group = Group::with_service(TrafficPolicy::Local, &["a"]);
            group.member("c");
            group.remove("c", Absence::Lost);
        }),
        ("maintenance", |group| {
            group.fail_check("b");
            group.member("b").in_maintenance = true;
        }),
        ("a host that is switched off in maintenance", |group| {
            group.member("b").in_maintenance = true;
            group.remove("b", Absence::Lost);
        }),
        ("a drained Node that reboots", |group| {
            group.node("b").is_cordoned = true;
            group.remove("b", Absence::Lost);
        }),
        ("a cordoned Node that can take over", |group| {
            group.node("b").is_cordoned = true;
            group.member("b").vips_failing_self_test.insert(IP);
            group.fail_check("c");
        }),
        ("first checks, or a drain", |group| {
            group.withhold("b", Some(Obstacle::Expected));
        }),
        ("a database pair", |group| {
            group.does_standby_fail_checks = true;
            group.fail_check("b");
        }),
        ("a database pair whose standby gives no reason", |group| {
            group.does_standby_fail_checks = true;
            group.withhold("b", None);
        }),
        ("a host without the floating address", |group| {
            group.member("b").priority_by_floating_address.clear();
            group.remove("b", Absence::Lost);
        }),
        ("--no-announce", |group| {
            group.member("b").announces_nothing = true;
            group.remove("b", Absence::Lost);
        }),
        ("an excluded Node", |group| {
            *group = Group::with_service(TrafficPolicy::Cluster, &["a"]);
            (group.node("b").labels).insert(EXCLUDE_LB_LABEL.to_owned(), String::new());
            group.remove("b", Absence::Lost);
        }),
        ("an owner that fails too, which is a trouble", |group| {
            group.member("a").vips_failing_self_test.insert(IP);
            group.fail_check("b");
        }),
    ];
    for (case, change) in cases {
        let mut group = Group::with_floating_address();
        change(&mut group);
        assert_eq!(group.wait(3600), "", "{case}");
    }
}

#[test]
fn a_restart_is_reported_only_if_it_does_not_end() {
    let mut group = Group::with_floating_address();
    group.member("b").leaving = true;
    assert_eq!(group.wait(5), "");
    group.remove("b", Absence::Restarting);
    assert_eq!(group.wait(30), "");
    group.absent.clear();
    group.member("b").starting = true;
    assert_eq!(group.wait(5), "");
    // The server starts after the agent.
    group.member("b").starting = false;
    group.fail_check("b");
    assert_eq!(group.wait(4), "");
    group.member("b").starting = true;
    assert_eq!(group.wait(44), "");
    assert!(group.wait(1).contains("the agent of b hangs"));
    group.remove("b", Absence::Lost);
    assert!(group.wait(0).contains("b does not answer"));
}

#[test]
fn a_standby_that_gives_no_reason_gets_the_time_of_a_restart() {
    let mut group = Group::with_floating_address();
    group.withhold("b", None);
    assert_eq!(group.wait(44), "");
    assert!(
        group
            .wait(1)
            .contains("`naru owner 192.0.2.1` on that node")
    );
}

#[test]
fn one_fault_gives_one_finding_for_all_its_addresses() {
    let mut group = Group::with_service(TrafficPolicy::Cluster, &["a"]);
    for host in 2..=100 {
        group.add_service([192, 0, 2, host].into(), TrafficPolicy::Cluster, &["a"]);
    }
    group.remove("b", Absence::Lost);
    assert_eq!(
        group.wait(5),
        "no node can take over 192.0.2.1 and 99 more from a, because b does not answer; repair that \
         before a fails too"
    );
    assert_eq!(
        group.redundancy.list_addresses_without_standby().count(),
        100
    );
}
