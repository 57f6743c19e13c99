//! Tests the rules that need no group. `tests/simulation` runs the others.

use lb_common::Protocol;
use lb_group::ownership::Settings;
use lb_model::{Endpoint, EndpointCondition, Frontend, HealthCheck, Service, ServiceName};

use super::*;

const FAILED: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 53);
const HEALTHY: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2)), 53);

/// A node with the rules and their inputs, and a clock.
struct Bench {
    rules: ConnectionRules,
    desired: DesiredState,
    excluded_nodes: ExcludedNodes,
    api_server_frontends: Vec<SocketAddr>,
    unplugged_vips: BTreeSet<IpAddr>,
    start: Instant,
}

impl Bench {
    fn new(services: impl IntoIterator<Item = (&'static str, Service)>) -> Self {
        let services = services.into_iter();
        let services = services.map(|(name, service)| (ServiceName(name.to_owned()), service));
        Self {
            rules: ConnectionRules::default(),
            desired: DesiredState {
                services: services.collect(),
                ..DesiredState::default()
            },
            excluded_nodes: ExcludedNodes::default(),
            api_server_frontends: Vec::new(),
            unplugged_vips: BTreeSet::new(),
            start: Instant::now(),
        }
    }

    fn step(&mut self, seconds: u64, event: Event) -> Vec<Ending> {
        let settings = Settings {
            node_name: "nuc01".to_owned(),
            is_announcing_enabled: true,
            detects_address_conflicts: true,
            counts_gains: false,
            no_preempt: false,
            ignore_exclude_from_lb_label: false,
        };
        let names = self.desired.services.iter().map(|(name, _)| name.clone());
        let inputs = Inputs {
            desired: &self.desired,
            maps: &MapImage {
                service_names: (0_u32..).zip(names).collect(),
                ..MapImage::default()
            },
            ownership: &Ownership::new(settings, BTreeMap::new(), std::iter::empty(), self.start),
            excluded_nodes: &self.excluded_nodes,
            unplugged_vips: &self.unplugged_vips,
            list_host_addresses: &|_| Vec::new(),
            api_server_frontends: self.api_server_frontends.clone(),
        };
        self.rules
            .step(&inputs, event, self.start + Duration::from_secs(seconds))
    }
}

fn build_udp_service(endpoints: &[(SocketAddr, &str, EndpointCondition)]) -> Service {
    let endpoints = endpoints.iter().map(|&(address, node, condition)| {
        let endpoint = Endpoint {
            node: Some(node.to_owned()),
            condition,
            ..Endpoint::default()
        };
        (address, endpoint)
    });
    let frontend = Frontend {
        addr: ([192, 0, 2, 1], 53).into(),
        protocol: Protocol::Udp,
        last_port: None,
    };
    Service {
        frontends: [frontend].into(),
        endpoints: endpoints.collect(),
        ..Service::default()
    }
}

#[test]
fn a_backend_that_fails_alone_loses_its_connections_until_it_passes_again() {
    use EndpointCondition::{Ready, Unhealthy};
    let mut service = build_udp_service(&[(FAILED, "a", Unhealthy), (HEALTHY, "b", Ready)]);
    service.health_check = Some(HealthCheck {
        close_connections_when_unhealthy: Some(true),
        fall: 1,
        ..HealthCheck::default()
    });
    let mut bench = Bench::new([("-/db:53", service)]);
    let results = |results: &[(SocketAddr, bool)]| {
        let name = ServiceName("-/db:53".to_owned());
        let results = results.iter();
        Event::ChecksEnded(
            results
                .map(|&(address, passed)| ((name.clone(), address), passed))
                .collect(),
        )
    };
    let beginning = [(HEALTHY, true), (FAILED, true), (FAILED, false)];
    assert!(bench.step(0, results(&beginning)).is_empty());
    let endings = bench.step(1, results(&[(HEALTHY, true), (HEALTHY, true)]));
    let [Ending::AbortSocketsToBackends(failed)] = &endings[..] else {
        panic!("{endings:?}");
    };
    assert_eq!(failed[&0].addresses, [FAILED].into());
    bench.step(99, Event::Tick);
    assert_eq!(bench.rules.failures().failed_backends, *failed);
    bench.step(100, results(&[(FAILED, true)]));
    assert_eq!(*bench.rules.failures(), FlowFailures::default());
}

#[test]
fn a_lost_snat_address_stays_a_failure_for_half_a_minute() {
    let mut bench = Bench::new([]);
    bench.step(0, Event::SnatAddressesLost([FAILED.ip()].into()));
    let counts = [29, 30].map(|seconds| {
        bench.step(seconds, Event::Tick);
        bench.rules.failures().lost_snat_addresses.len()
    });
    assert_eq!(counts, [1, 0]);
}

#[test]
fn stale_sockets_to_the_api_server_are_aborted_once_and_only_after_a_server_has_passed() {
    let mut bench = Bench::new([]);
    bench.api_server_frontends = vec![([192, 0, 2, 1], 6443).into()];
    let mut count_endings = |passed| {
        let key = (ServiceName("-/api:6443".to_owned()), HEALTHY);
        bench.step(0, Event::ChecksEnded(vec![(key, passed)])).len()
    };
    assert_eq!([false, true, true].map(&mut count_endings), [0, 1, 0]);
}

#[test]
fn connections_survive_a_cable_to_the_servers_that_returns_within_seven_seconds() {
    let mut bench = Bench::new([]);
    let counts = [
        (0, true),
        (6, true),
        (7, false),
        (8, true),
        (15, true),
        (16, false),
    ]
    .map(|(seconds, is_unplugged)| {
        bench.unplugged_vips = BTreeSet::from_iter(is_unplugged.then_some(FAILED.ip()));
        bench.step(seconds, Event::Tick);
        bench.rules.failures().unplugged_vips.len()
    });
    assert_eq!(counts, [0, 0, 0, 0, 1, 0]);
}
