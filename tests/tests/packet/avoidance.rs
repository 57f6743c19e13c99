//! Tests that new flows avoid a backend that keeps refusing, and that this harms nobody.

use std::time::Duration;

use lb_common::{Algorithm, avoidance::AvoidedBy};
use lb_model::{EndpointCondition, Service};

use crate::{
    port_ranges::{at_port, other_client, range_service},
    prelude::*,
};

/// A node with local pods, and clients whose connections each have a new port and sequence number.
struct Site<'a> {
    node: TestNode,
    family: &'a FamilyAddrs,
    frontend: String,
    last_port: u16,
}

/// A SYN that has reached a backend.
struct Attempt {
    client: String,
    sequence_number: u32,
    backend: String,
}

impl<'a> Site<'a> {
    fn new(family: &'a FamilyAddrs, services: &[Service]) -> Self {
        Self {
            node: TestNode::new(services),
            family,
            frontend: family.vip.to_owned(),
            last_port: 40_000,
        }
    }

    fn allocate_client(&mut self, host: u8) -> String {
        self.last_port += 1;
        at_port(&other_client(self.family, host), self.last_port)
    }

    fn send_syn(&mut self, host: u8, sequence_number: u32) -> Attempt {
        let client = self.allocate_client(host);
        let syn = tcp(&client, &self.frontend, 0).with_tcp_header(SYN, sequence_number, 0);
        let backend = self.node.send_unchecked(&syn);
        Attempt {
            client,
            sequence_number,
            backend: src_and_dst(&backend).1,
        }
    }

    fn connect(&mut self, host: u8) -> Attempt {
        self.send_syn(host, u32::from(self.last_port) << 16)
    }

    /// Returns the backends of `count` connections that stay unanswered.
    fn list_backends(&mut self, host: u8, count: usize) -> Vec<String> {
        (0..count).map(|_| self.connect(host).backend).collect()
    }

    fn connect_to(&mut self, host: u8, backend: &str) -> Attempt {
        let mut attempts = (0..8).map(|_| self.connect(host));
        let found = attempts.find(|attempt| attempt.backend == backend);
        found.unwrap_or_else(|| panic!("client {host} avoids {backend}"))
    }

    /// Answers `attempt` with `flags`, and returns whether the client gets them.
    fn answer(&mut self, attempt: &Attempt, flags: u8) -> bool {
        let answer = tcp(&attempt.backend, &attempt.client, 0).with_tcp_header(
            flags,
            0,
            attempt.sequence_number + 1,
        );
        let output = self.node.assert_verdict(TcEgress, &answer, ReplyLocal);
        output == answer.with_src(&self.frontend).to_bytes()
    }

    /// Lets `backend` refuse a connection of `host`, and returns whether the client gets the reset.
    fn refuse(&mut self, host: u8, backend: &str) -> bool {
        let attempt = self.connect_to(host, backend);
        self.answer(&attempt, RST | ACK)
    }

    /// Sends a query from a new port, which the `stopped` backends refuse. Returns the backend that gets it.
    fn query(&mut self, host: u8, stopped: &[&str]) -> String {
        let client = self.allocate_client(host);
        let backend = self
            .node
            .send_and_get_pod(&udp(&client, &self.frontend, b"?"));
        if stopped.contains(&&*backend) {
            let quote = udp(&client, &backend, b"?").ip_bytes();
            let error = icmp_error(&backend, &client, IcmpError::PortUnreachable, &quote);
            self.node.assert_verdict(TcEgress, &error, ErrorReply);
        } else {
            (self.node).assert_reverse_nat(&udp(&backend, &client, b"!"), &self.frontend);
        }
        backend
    }

    /// Sends two queries, and returns whether one reaches the `stopped` backend.
    fn is_tried_by_queries(&mut self, stopped: &str) -> bool {
        [(); 2]
            .map(|()| self.query(1, &[stopped]))
            .contains(&stopped.to_owned())
    }

    fn wait_millis(&self, millis: u64) {
        self.node.wait(Duration::from_millis(millis));
    }

    /// Returns who avoids each of the first two backends, as `naru backends` shows it.
    fn list_avoiding_clients(&mut self) -> Vec<Option<AvoidedBy>> {
        let datapath = &mut self.node.datapath;
        let backends = datapath.services.snapshot_live_map_state().backends;
        let ids = backends.iter().map(|backend| backend.id);
        let used = ids.filter(|id| !id.is_none()).take(2);
        used.map(|id| datapath.stats().find_avoiding_clients(id).unwrap())
            .collect()
    }
}

pub(crate) fn register_tests() {
    case("avoidance: one refused client avoids the backend, and a second takes it from all")
        .register(|| FAMILIES.iter().for_each(check_scope));
    case("avoidance: for connections it starts at 0.1 s, and doubles after four tries")
        .register(|| FAMILIES.iter().for_each(check_duration_for_connections));
    case("avoidance: for queries it doubles up to 7.5 s, and an accepted flow ends it")
        .register(|| FAMILIES.iter().for_each(check_duration_for_queries));
    case("avoidance: a new failure lets queries try the backend that has failed before")
        .register(|| FAMILIES.iter().for_each(check_queries_in_rolling_restart));
    case("avoidance: backends that return together share the clients by weight")
        .register(|| FAMILIES.iter().for_each(check_return_together));
    case(
        "avoidance: a retry skips a second refusing backend, also at the weights 1000, 1000 and 1",
    )
    .register(|| FAMILIES.iter().for_each(check_heavy_backends));
    case("avoidance: a late repeat with another sequence number gets another backend")
        .register(|| FAMILIES.iter().for_each(check_late_unknown_repeat));
    case("avoidance: the other backends share the turns by weight or by load")
        .register(|| FAMILIES.iter().for_each(check_shares));
    case("avoidance: if all refuse, each connection gets one retry, also from another port")
        .register(|| FAMILIES.iter().for_each(check_all_refusing));
    case("avoidance: a refusal passes if it cannot be told from an earlier one and all keep refusing")
        .register(|| FAMILIES.iter().for_each(check_changed_sequence_numbers));
    case("avoidance: a backend that restarts right after the other costs no client")
        .register(|| FAMILIES.iter().for_each(check_rolling_restart));
    case("avoidance: a backup waits for the health checks, even if all others refuse")
        .register(|| FAMILIES.iter().for_each(check_backup));
    case("avoidance: services without retries ignore the refusals of a shared backend")
        .register(|| FAMILIES.iter().for_each(check_shared_backend));
    case("avoidance: a closed port in a range changes nothing for the others")
        .register(|| FAMILIES.iter().for_each(check_port_range));
    case("avoidance: only the refusal of a tracked handshake counts")
        .register(|| FAMILIES.iter().for_each(check_other_resets));
    case("avoidance: port unreachable keeps the next queries from a backend")
        .register(|| FAMILIES.iter().for_each(check_udp));
    case("avoidance: with dsr, a client's reset moves only that client, and a scan nobody")
        .register(|| FAMILIES.iter().for_each(check_dsr));
}

fn start_with_two_pods(family: &FamilyAddrs) -> (Site<'_>, [&'static str; 2]) {
    let [first, second, _] = family.local_pods;
    let services = family.tcp_and_udp_services(&[first, second]);
    (Site::new(family, &services), [first, second])
}

fn check_scope(family: &FamilyAddrs) {
    let (mut site, [first, second]) = start_with_two_pods(family);
    assert!(!site.refuse(1, first));
    assert_eq!(site.list_backends(1, 3), [second; 3]);
    assert_eq!(site.list_backends(2, 4), [first, second, first, second]);
    assert_eq!(
        site.list_avoiding_clients(),
        [Some(AvoidedBy::OneClient), None]
    );
    assert!(!site.refuse(2, first));
    assert_eq!(site.list_backends(3, 3), [second; 3]);
    assert_eq!(
        site.list_avoiding_clients(),
        [Some(AvoidedBy::AllClients), None]
    );
    if first_hook() == Xdp && has_fast_path() {
        let syn = tcp(&site.allocate_client(4), family.vip, SYN);
        assert_eq!(site.node.dry_run_backend(&syn), second);
    }
}

fn check_duration_for_connections(family: &FamilyAddrs) {
    let (mut site, [first, second]) = start_with_two_pods(family);
    for hold in [[100; 4], [200; 4], [400; 4]].concat() {
        site.refuse(1, first);
        site.wait_millis(hold - 10);
        assert_eq!(site.list_backends(1, 3), [second; 3]);
        site.wait_millis(25);
    }
    assert_eq!(site.list_avoiding_clients(), [None, None]);
}

fn check_duration_for_queries(family: &FamilyAddrs) {
    let (mut site, [first, _]) = start_with_two_pods(family);
    for hold in [100, 200, 400, 800, 1_610, 3_220, 7_500, 7_500] {
        assert!(site.is_tried_by_queries(first), "before {hold}");
        site.wait_millis(hold - 15);
        assert!(!site.is_tried_by_queries(first), "within {hold}");
        site.wait_millis(30);
    }
    assert!((0..2).any(|_| site.query(1, &[]) == first));
    assert!(site.is_tried_by_queries(first));
    site.wait_millis(115);
    assert!(site.is_tried_by_queries(first));
}

fn check_queries_in_rolling_restart(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let mut site = Site::new(family, &family.tcp_and_udp_services(&family.local_pods));
    for _ in 0..60 {
        site.query(1, &[first]);
        site.wait_millis(40);
    }
    assert!((0..3).any(|_| site.query(1, &[second]) == second));
    assert!((0..2).any(|_| site.query(1, &[second]) == first));
}

fn check_return_together(family: &FamilyAddrs) {
    for algorithm in [Algorithm::RoundRobin, Algorithm::LeastConnections] {
        let service = Service {
            algorithm,
            ..build_weighted_service(family, [1, 2, 3])
        };
        let mut site = Site::new(family, &[service]);
        for host in 1..=40 {
            let attempt = site.connect(host);
            site.answer(&attempt, RST | ACK);
            site.wait_millis(20);
        }
        let backends = Vec::from_iter((41..=100).map(|host| {
            let attempt = site.connect(host);
            assert!(site.answer(&attempt, SYN | ACK));
            attempt.backend
        }));
        let count = |pod| backends.iter().filter(|backend| *backend == pod).count();
        assert_eq!(family.local_pods.map(count), [10, 20, 30]);
    }
}

fn check_heavy_backends(family: &FamilyAddrs) {
    let [first, second, light] = family.local_pods;
    let mut site = Site::new(family, &[build_weighted_service(family, [1000, 1000, 1])]);
    for (host, backend) in (1..).zip([first, second, first, second]) {
        site.refuse(host, backend);
    }
    for host in 5..25 {
        site.wait_millis(500);
        let attempt = site.connect(host);
        if attempt.backend != light {
            assert!(!site.answer(&attempt, RST | ACK));
            assert_eq!(site.send_syn(host, attempt.sequence_number).backend, light);
        }
    }
}

fn check_late_unknown_repeat(family: &FamilyAddrs) {
    let [heavy, ..] = family.local_pods;
    let mut site = Site::new(family, &[build_weighted_service(family, [1000, 1, 1])]);
    assert!(!site.refuse(1, heavy));
    site.wait_millis(3_000);
    assert_ne!(site.connect(1).backend, heavy);
    assert_eq!(site.connect(1).backend, heavy);
}

fn build_weighted_service(family: &FamilyAddrs, weights: [u32; 3]) -> Service {
    let mut service = rr_service(&[family.vip], &family.local_pods);
    for (backend, weight) in family.local_pods.into_iter().zip(weights) {
        service
            .endpoints
            .get_mut(&parse_addr(backend))
            .unwrap()
            .weight = weight;
    }
    service
}

fn check_shares(family: &FamilyAddrs) {
    let [first, second, third] = family.local_pods;
    let weighted = build_weighted_service(family, [5, 1, 2]);
    let least_connections = Service {
        algorithm: Algorithm::LeastConnections,
        ..weighted.clone()
    };
    for service in [weighted, least_connections] {
        let mut site = Site::new(family, &[service]);
        site.refuse(1, first);
        site.refuse(2, first);
        let backends = site.list_backends(3, 12);
        let count = |pod| backends.iter().filter(|backend| *backend == pod).count();
        assert_eq!([first, second, third].map(count), [0, 4, 8]);
    }
}

fn check_all_refusing(family: &FamilyAddrs) {
    for algorithm in [Algorithm::RoundRobin, Algorithm::LeastConnections] {
        let service = Service {
            algorithm,
            ..rr_service(&[family.vip], &family.local_pods)
        };
        let mut site = Site::new(family, &[service]);
        // Some stacks repeat their SYN only after the avoidance has expired.
        for delay in [0, 0, 0, 3] {
            let first = site.connect(1);
            assert!(!site.answer(&first, RST | ACK));
            site.node.wait(TICK * delay);
            let repeat = site.send_syn(1, first.sequence_number);
            assert!(repeat.backend != first.backend && site.answer(&repeat, RST | ACK));
        }
    }
}

fn check_changed_sequence_numbers(family: &FamilyAddrs) {
    let (mut site, [first, second]) = start_with_two_pods(family);
    assert!(!site.refuse(1, first) && !site.refuse(1, second));
    site.wait_millis(2_000);
    assert!(site.refuse(1, first) && site.refuse(1, second));
    site.wait_millis(4_000);
    assert!(!site.refuse(1, first) && !site.refuse(1, second));
    let mut backends = site.list_backends(1, 4);
    backends.sort();
    assert_eq!(backends, [first, first, second, second]);
}

fn check_rolling_restart(family: &FamilyAddrs) {
    let (mut site, [first, second]) = start_with_two_pods(family);
    for _ in 0..4 {
        site.node.wait(TICK * 8);
        site.refuse(1, first);
    }
    site.connect(1);
    let attempt = site.connect(1);
    assert!(attempt.backend == second && !site.answer(&attempt, RST | ACK));
    let repeat = site.send_syn(1, attempt.sequence_number);
    assert!(repeat.backend == first && site.answer(&repeat, SYN | ACK));
}

fn check_backup(family: &FamilyAddrs) {
    let [first, second, backup] = family.local_pods;
    for primaries in [&[first][..], &[first, second]] {
        let mut service = rr_service(&[family.vip], &[primaries, &[backup]].concat());
        let endpoint = service.endpoints.get_mut(&parse_addr(backup));
        endpoint.unwrap().condition = EndpointCondition::Backup(0);
        let mut site = Site::new(family, &[service]);
        for host in 1..=8 {
            let attempt = site.connect(host);
            assert!(primaries.contains(&&*attempt.backend));
            site.answer(&attempt, RST | ACK);
        }
        let attempt = site.connect_to(1, first);
        assert!(site.answer(&attempt, SYN | ACK));
        assert!(!site.list_backends(2, 3).contains(&backup.to_owned()));
    }
}

fn check_shared_backend(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let build = |frontend| rr_service(&[frontend], &[first, second]);
    for other_service in [
        Service {
            retries_failed_flows: Some(false),
            ..build(family.second_frontend)
        },
        Service {
            affinity_timeout: Some(Duration::from_secs(60)),
            ..build(family.second_frontend)
        },
        Service {
            algorithm: Algorithm::Maglev,
            ..build(family.second_frontend)
        },
        rr_service(&[family.second_frontend], &[first]),
    ] {
        let mut site = Site::new(family, &[build(family.vip), other_service]);
        assert!(!site.refuse(1, first) && !site.refuse(2, first));
        family.second_frontend.clone_into(&mut site.frontend);
        assert!((3..23).any(|host| site.connect(host).backend == first));
    }
}

fn check_port_range(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let service = range_service(family.vip, "3000-3001", &[first, second]);
    let mut site = Site::new(family, &[service]);
    site.frontend = at_port(family.vip, 3000);
    assert!(!site.refuse(1, first) && !site.refuse(2, first));
    site.frontend = at_port(family.vip, 3001);
    let turns = [second, first, second, first].map(|pod| at_port(pod, 3001));
    assert_eq!(site.list_backends(1, 4), turns);
    assert_eq!(site.list_avoiding_clients(), [None, None]);
}

fn check_other_resets(family: &FamilyAddrs) {
    let (mut site, [first, second]) = start_with_two_pods(family);
    let attempt = site.connect_to(1, first);
    assert!(site.answer(&attempt, SYN | ACK));
    site.node
        .assert_dnat_to_pod(&tcp(&attempt.client, family.vip, ACK), first);
    assert!(site.answer(&attempt, RST | ACK));
    let attempt = site.connect_to(1, first);
    assert!(site.answer(&attempt, RST));
    let stranger = site.allocate_client(1);
    site.node
        .assert_unchanged(TcEgress, &tcp(first, &stranger, RST | ACK), NotOurs);
    let quote = udp(&stranger, first, b"?").ip_bytes();
    let error = icmp_error(first, &stranger, IcmpError::PortUnreachable, &quote);
    site.node.assert_unchanged(TcEgress, &error, NotOurs);
    site.node
        .assert_dnat_to_pod(&tcp(&stranger, family.vip, SYN), second);
    site.node
        .assert_dnat_to_pod(&tcp(&stranger, family.vip, RST | ACK), second);
    assert_eq!(site.list_avoiding_clients(), [None, None]);
}

fn check_udp(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let mut site = Site::new(family, &family.tcp_and_udp_services(&[first, second]));
    let query = |site: &mut Site<'_>, backend| {
        let client = site.allocate_client(1);
        site.node
            .assert_dnat_to_pod(&udp(&client, family.vip, b"?"), backend);
        client
    };
    let client = query(&mut site, first);
    let quote = udp(&client, first, b"?").ip_bytes();
    let error = icmp_error(first, &client, IcmpError::PortUnreachable, &quote);
    site.node.assert_verdict(TcEgress, &error, ErrorReply);
    for _ in 0..3 {
        query(&mut site, second);
    }
    site.node
        .assert_reverse_nat(&udp(first, &client, b"!"), family.vip);
    query(&mut site, first);
}

fn check_dsr(family: &FamilyAddrs) {
    let [first, second, _] = family.remote_pods;
    let service = with_dsr(rr_service(&[family.vip], &[first, second]));
    let mut site = Site::new(family, &[service]);
    let mut send = |host, port, flags, sequence_number| {
        let client = at_port(&other_client(family, host), port);
        let segment = tcp(&client, family.vip, 0).with_tcp_header(flags, sequence_number, 0);
        site.node.send_and_get_backend(&segment)
    };
    // A scan resets the SYN-ACK, which has acknowledged the SYN.
    for (port, backend) in (1..).zip([first, second, first, second]) {
        assert_eq!(send(1, port, SYN, 100), backend);
        assert_eq!(send(1, port, RST, 101), backend);
    }
    // lwIP sets ACK in its reset, and a NAT may change the port.
    for (host, flags) in [(2, RST), (3, RST | ACK)] {
        assert_eq!(send(host, 1, SYN, 200), first);
        assert_eq!(send(host, 1, flags, 200), first);
        assert_eq!(send(host, 2, SYN, 200), second);
        assert_eq!(send(host, 3, SYN, 300), second);
    }
    assert_eq!([1, 2].map(|port| send(3, 10 + port, SYN, 400)), [second; 2]);
    assert_eq!([1, 2].map(|port| send(4, port, SYN, 500)), [first, second]);
    // A client's ACK shows that the backend works again.
    assert_eq!(send(4, 1, ACK, 501), first);
    assert_eq!(
        [1, 2].map(|port| send(3, 20 + port, SYN, 600)),
        [first, second]
    );
}
