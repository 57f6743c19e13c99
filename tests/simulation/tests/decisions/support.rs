//! Manifests, requests and queries that the directed tests share.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use lb_api::{Backend, ElectionReport, GossipStatus, MaintenanceStatus, Reply, Request, Status};
use naru_simulation::{
    Client, Host, ManualClient, StopReason, Switch, now, read_log, sleep_ms, wait_until,
};

use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

/// It stays below 30 s, after which timers such as the reset hold expire, and would hide a missing reaction.
const WAIT_TIMEOUT_MS: u64 = 25_000;
/// Each query of an agent costs CPU time, so a condition is checked less often than the default.
const QUERY_INTERVAL_MS: u64 = 40;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// A LoadBalancer Service for TCP and UDP, with its EndpointSlice.
#[derive(Clone)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) frontend: SocketAddrV4,
    /// Whether the Service requests the frontend's address. Otherwise a pool is expected to allocate it.
    pub(super) requests_address: bool,
    pub(super) protocols: &'static [&'static str],
    pub(super) target_port: u16,
    pub(super) annotations: &'static str,
    pub(super) session_affinity: &'static str,
    pub(super) policy: &'static str,
    /// The value of the label `app` that the Service selects.
    pub(super) app: &'static str,
    /// The hosts whose servers are the endpoints.
    pub(super) endpoints: Vec<Host>,
    /// The endpoints that fail their readiness probes.
    pub(super) unready_endpoints: Vec<Host>,
    /// The endpoints that are terminating, and still serve.
    pub(super) terminating_endpoints: Vec<Host>,
    /// Further fields of `spec`, each with its comma.
    pub(super) further_spec: &'static str,
}

impl Service {
    /// Creates a Service that requests the address that ends in `number`.
    pub(super) fn new(name: &'static str, number: u8, endpoints: &[Host]) -> Self {
        Self {
            name,
            frontend: SocketAddrV4::new(Switch::LAN.address(number), 80),
            requests_address: true,
            protocols: &["TCP", "UDP"],
            target_port: PORT_ON_NODES,
            annotations: "",
            session_affinity: "None",
            policy: "Cluster",
            app: name,
            endpoints: endpoints.into(),
            unready_endpoints: Vec::new(),
            terminating_endpoints: Vec::new(),
            further_spec: "",
        }
    }

    /// Creates a Service that is expected to get the address that ends in `number`. Its servers have a port of
    /// their own, which tells them from those of other Services.
    pub(super) fn from_pool(name: &'static str, number: u8, endpoints: &[Host]) -> Self {
        Self {
            requests_address: false,
            target_port: 3000 + u16::from(number),
            ..Self::new(name, number, endpoints)
        }
    }

    pub(super) const fn ip(&self) -> Ipv4Addr {
        *self.frontend.ip()
    }

    /// Starts the servers, and writes the manifests on each of `readers`.
    pub(super) fn write(&self, readers: &[Host]) {
        let Self {
            name,
            annotations,
            session_affinity,
            policy,
            app,
            further_spec,
            ..
        } = self;
        let list_ports = |port: u16| {
            String::from_iter(self.protocols.iter().map(|protocol| {
                format!(
                    "{{name: {}, protocol: {protocol}, port: {port}}},",
                    protocol.to_lowercase()
                )
            }))
        };
        let (ports, target_ports) = (
            list_ports(self.frontend.port()),
            list_ports(self.target_port),
        );
        let request = match self.requests_address {
            true => format!("loadBalancerIP: {},", self.ip()),
            false => String::new(),
        };
        let mut endpoints = String::new();
        for host in &self.endpoints {
            host.set_serving(self.target_port, true);
            let (ip, node) = (host.ip(), host.name());
            let is_serving = !self.unready_endpoints.contains(host);
            let is_terminating = self.terminating_endpoints.contains(host);
            let is_ready = is_serving && !is_terminating;
            endpoints += &format!(
                "{{addresses: [{ip}], nodeName: {node},
                  conditions: {{ready: {is_ready}, serving: {is_serving}, terminating: {is_terminating}}},
                  targetRef: {{kind: Pod, namespace: default, name: {app}-{node}}}}},"
            );
        }
        let text = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, annotations: {{{annotations}}}}},
              spec: {{type: LoadBalancer, {request} {further_spec} externalTrafficPolicy: {policy}, selector: {{app: {app}}},
              sessionAffinity: {session_affinity}, ports: [{ports}]}}}}\n---\n\
             {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{target_ports}],
              metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}, endpoints: [{endpoints}]}}"
        );
        write_manifest(readers, name, &text);
    }

    pub(super) fn remove(&self, readers: &[Host]) {
        for reader in readers {
            reader.remove_file(&format!("manifests/{}.yaml", self.name));
        }
    }

    /// Waits until the address has an owner, and asserts that this Service's servers share new connections evenly.
    #[track_caller]
    pub(super) fn assert_served(&self, group: &Group) {
        wait_for("the address has an owner", || {
            !group.list_owners(self.ip()).is_empty()
        });
        let count_connections = |host: &Host| host.list_connection_sources(self.target_port).len();
        let before = Vec::from_iter(self.endpoints.iter().map(count_connections));
        for _ in 0..3 * self.endpoints.len() {
            open_answered_connection(group, self.frontend);
        }
        for (host, before) in self.endpoints.iter().zip(before) {
            assert_eq!(
                count_connections(host),
                before + 3,
                "{} on {}",
                self.name,
                host.name()
            );
        }
    }
}

pub(super) fn write_manifest(readers: &[Host], name: &str, text: &str) {
    for reader in readers {
        reader.write_file(&format!("manifests/{name}.yaml"), text);
    }
}

/// Returns a pool with `addresses`, and an L2Advertisement with the fields `spec`.
pub(super) fn describe_pool(addresses: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {{name: lan}}, spec: {{addresses: [{addresses}]}}}}\n---\n\
         {{apiVersion: metallb.io/v1beta1, kind: L2Advertisement, metadata: {{name: lan}}, spec: {{{spec}}}}}"
    )
}

/// Creates a group whose manifests have only the Nodes.
pub(super) fn create_cluster(node_count: usize) -> Group {
    let group = Group::new(node_count);
    write_nodes(&group.nodes, &group.nodes);
    group
}

/// Writes the manifests of `nodes` on each of `readers`.
pub(super) fn write_nodes(readers: &[Host], nodes: &[Host]) {
    let nodes = nodes.iter().map(|node| {
        let (name, ip) = (node.name(), node.ip());
        format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{kubernetes.io/hostname: {name}}}}},
              status: {{addresses: [{{type: InternalIP, address: {ip}}}]}}}}"
        )
    });
    write_manifest(readers, "nodes", &Vec::from_iter(nodes).join("\n---\n"));
}

/// Starts an agent that has only `options` and the host's source, and waits until it answers.
pub(super) fn start_with_options(node: Host, options: &[String]) {
    let source = match node.path("manifests").exists() {
        true => format!("--manifests={}", node.path("manifests").display()),
        false => format!("--config={}", node.path("config/naru.yaml").display()),
    };
    node.start_agent(&[&[source, "--max-flows=8192".to_owned()], options].concat());
    wait_for("the agent answers", || node.status().is_some());
}

/// Starts a node without a group, with the Service that `describe` returns, and waits until it has [`VIP`].
pub(super) fn start_single_node(
    describe: impl FnOnce(&Group) -> Service,
) -> (Group, Host, Service) {
    let group = create_cluster(1);
    let (node, service) = (group.nodes[0], describe(&group));
    service.write(&[node]);
    start_with_options(node, &[]);
    wait_until_owned_by(&group, VIP, node);
    (group, node, service)
}

pub(super) fn format_key_option(node: Host) -> String {
    format!("--gossip-key={}", node.path("key").display())
}

/// Starts the agents, and waits until they have found each other.
pub(super) fn start_members(group: &Group) {
    group.nodes.iter().for_each(|node| group.start_agent(*node));
    wait_until_ready(&group.nodes);
}

/// Stops an agent that still runs, starts the next one, and waits until it answers.
pub(super) fn restart_agent(group: &Group, node: Host) {
    node.stop_agent(StopReason::Shutdown);
    group.start_agent(node);
    wait_for("the agent answers", || node.status().is_some());
}

#[track_caller]
pub(super) fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    wait_until(description, WAIT_TIMEOUT_MS, || {
        let holds = condition();
        if !holds {
            sleep_ms(QUERY_INTERVAL_MS);
        }
        holds
    });
}

/// Asserts that `condition` holds all the time for a number of milliseconds.
#[track_caller]
pub(super) fn assert_holds_for_ms(
    description: &str,
    milliseconds: u64,
    mut condition: impl FnMut() -> bool,
) {
    for _ in 0..milliseconds / 10 {
        assert!(condition(), "no longer true: {description}");
        sleep_ms(10);
    }
}

#[track_caller]
pub(super) fn wait_until_ready(nodes: &[Host]) {
    wait_for("every node sees all nodes as ready", || {
        let sees_all = |observer: &Host| {
            let gossip = observer.status().and_then(|status| status.gossip);
            gossip.is_some_and(|gossip| {
                let mut members = nodes.iter().map(|node| gossip.members.get(&node.name()));
                members.all(|member| member.is_some_and(|member| member.state == "ready"))
            })
        };
        nodes.iter().all(sees_all)
    });
}

/// Waits until one node has been the only owner of `ip` for a second, and returns it.
#[track_caller]
pub(super) fn wait_for_stable_owner(group: &Group, ip: Ipv4Addr) -> Host {
    let (mut owners, mut since) = (Vec::new(), now());
    wait_for("one node owns the address", || {
        let current = group.list_owners(ip);
        if current != owners {
            (owners, since) = (current, now());
        }
        owners.len() == 1 && now() > since + Duration::from_secs(1)
    });
    owners[0]
}

#[track_caller]
pub(super) fn wait_until_owned_by(group: &Group, ip: Ipv4Addr, node: Host) {
    wait_for(&format!("{} alone has {ip}", node.name()), || {
        group.list_owners(ip) == [node]
    });
}

pub(super) fn list_other_nodes(group: &Group, node: Host) -> Vec<Host> {
    Vec::from_iter(group.nodes.iter().copied().filter(|other| *other != node))
}

#[track_caller]
pub(super) fn query_status(node: Host) -> Status {
    node.status().unwrap()
}

#[track_caller]
pub(super) fn query_gossip(node: Host) -> GossipStatus {
    query_status(node).gossip.unwrap()
}

/// Returns the state in which `observer` sees `node`, if that is a member.
pub(super) fn query_member_state(observer: Host, node: Host) -> String {
    let member = query_gossip(observer).members.remove(&node.name());
    member.map(|member| member.state).unwrap_or_default()
}

#[track_caller]
pub(super) fn query_services(node: Host) -> Vec<lb_api::Service> {
    match node.request(&Request::Services) {
        Ok(Reply::Services(services)) => services,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(super) fn query_backends(node: Host) -> Vec<Backend> {
    match node.request(&Request::Backends) {
        Ok(Reply::Backends(backends)) => backends,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(super) fn query_election(node: Host, ip: Ipv4Addr) -> ElectionReport {
    match node.request(&Request::Owner {
        ip: ip.into(),
        nodes: None,
    }) {
        Ok(Reply::Owner(report)) => report,
        other => panic!("{other:?}"),
    }
}

/// Returns why the Service `name` has no address.
pub(super) fn query_allocation_failure(node: Host, name: &str) -> Option<String> {
    let Ok(Reply::Pools(report)) = node.request(&Request::Pools) else {
        return None;
    };
    let mut failures = report.services_without_address.into_iter();
    let failure = failures.find(|(service, _)| service.to_string() == format!("default/{name}"));
    failure.map(|(_, reason)| reason)
}

/// Returns the addresses and ports at which `node` serves the Service `name`.
pub(super) fn query_frontends(node: Host, name: &str) -> BTreeSet<SocketAddrV4> {
    let Ok(Reply::Services(mut services)) = node.request(&Request::Services) else {
        return BTreeSet::new();
    };
    services.retain(|service| service.name.starts_with(&format!("default/{name}:")));
    let frontends = services.iter().flat_map(|service| &service.frontends);
    frontends
        .map(|text| text.split_once('/').unwrap().0.parse().unwrap())
        .collect()
}

#[track_caller]
pub(super) fn wait_for_frontend(nodes: &[Host], service: &Service) {
    for &node in nodes {
        let description = format!(
            "{} serves {} at {}",
            node.name(),
            service.name,
            service.frontend
        );
        wait_for(&description, || {
            query_frontends(node, service.name) == [service.frontend].into()
        });
    }
}

#[track_caller]
pub(super) fn set_maintenance(node: Host, is_on: bool) -> MaintenanceStatus {
    match node.request(&Request::Maintenance(is_on)) {
        Ok(Reply::Maintenance(status)) => status,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(super) fn drain_backend(node: Host, backend: String, local: bool) {
    let reply = node.request(&Request::Drain {
        backend,
        undo: false,
        local,
        keep_serving: false,
    });
    assert!(matches!(reply, Ok(Reply::Drained(_))), "{reply:?}");
}

/// Returns the cause of a finding that `node` itself has, with this id and severity, about `subject`.
pub(super) fn find_own_finding(
    node: Host,
    id: &str,
    severity: &str,
    subject: &str,
) -> Option<String> {
    let status = node.status()?;
    let finding = status.list_findings().iter().find(|finding| {
        (&*finding.id, &*finding.subject, &finding.node) == (id, subject, &status.node_name)
            && format!("{:?}", finding.severity).eq_ignore_ascii_case(severity)
    });
    finding.map(|finding| finding.cause.clone())
}

/// Waits for a finding of [`find_own_finding`], and returns its cause.
#[track_caller]
pub(super) fn wait_for_own_finding(
    node: Host,
    id: &str,
    severity: &str,
    subject: impl ToString,
) -> String {
    let (subject, mut cause) = (subject.to_string(), None);
    wait_for(
        &format!("{id} is a {severity} for {subject} on {}", node.name()),
        || {
            cause = find_own_finding(node, id, severity, &subject);
            cause.is_some()
        },
    );
    cause.unwrap()
}

/// Returns whether the status has a finding with this id, from any node.
pub(super) fn has_finding(node: Host, id: &str) -> bool {
    query_status(node)
        .list_findings()
        .iter()
        .any(|finding| finding.id == id)
}

#[track_caller]
pub(super) fn wait_until_cleared(node: Host, id: &str) {
    wait_for(&format!("{id} is cleared"), || !has_finding(node, id));
}

/// Counts the lines that the agents of `node` have logged with `text`.
pub(super) fn count_log_lines(node: Host, text: &str) -> usize {
    let (name, log) = (node.name(), read_log());
    let own = log
        .lines()
        .filter(|line| line.split_whitespace().nth(1) == Some(&name));
    own.filter(|line| line.contains(text)).count()
}

/// Returns the byte with which the servers of `host` answer.
pub(super) fn identify(host: Host) -> u8 {
    host.ip().octets()[3]
}

/// Sends a request, and returns the server that answers it in time.
pub(super) fn ask(client: &ManualClient) -> Option<u8> {
    let start = now();
    client.send_request();
    loop {
        sleep_ms(1);
        let record = client.record();
        if record.is_answered_since(start) {
            return record.answers.last().map(|answer| answer.server);
        }
        if record.failure.is_some() || now() > start + ANSWER_TIMEOUT {
            return None;
        }
    }
}

/// Returns the server that answers a new connection, which is then closed.
pub(super) fn ask_once(group: &Group, frontend: SocketAddrV4) -> Option<u8> {
    let connection = group.client.connect_tcp(frontend);
    let server = ask(&connection);
    connection.close();
    server
}

/// Returns whether `servers`, and no others, answer all of six new connections.
pub(super) fn is_served_by(group: &Group, frontend: SocketAddrV4, servers: &[Host]) -> bool {
    let answers = Option::<BTreeSet<u8>>::from_iter((0..6).map(|_| ask_once(group, frontend)));
    answers == Some(servers.iter().copied().map(identify).collect())
}

#[track_caller]
pub(super) fn wait_until_served_by(group: &Group, frontend: SocketAddrV4, servers: &[Host]) {
    wait_for(&format!("{servers:?} serve {frontend}"), || {
        is_served_by(group, frontend, servers)
    });
}

#[track_caller]
pub(super) fn open_answered_connection(group: &Group, frontend: SocketAddrV4) -> ManualClient {
    let connection = group.client.connect_tcp(frontend);
    assert!(
        ask(&connection).is_some(),
        "no answer at {frontend}: {}",
        connection.record()
    );
    connection
}

/// Returns whether the connection has ended with the error of this name.
pub(super) fn has_failed_with(connection: &ManualClient, error: &str) -> bool {
    connection
        .record()
        .failure
        .is_some_and(|(_, errno)| format!("{errno:?}") == error)
}

pub(super) fn is_refused(group: &Group, frontend: SocketAddrV4) -> bool {
    let connection = group.client.connect_tcp(frontend);
    ask(&connection);
    let is_refused = has_failed_with(&connection, "ECONNREFUSED");
    connection.close();
    is_refused
}

/// Opens connections that keep asking, one after the other.
pub(super) fn open_connections(group: &Group, frontend: SocketAddrV4, count: usize) -> Vec<Client> {
    let open = |_| {
        let connection = group
            .client
            .open_connection(frontend, Duration::from_millis(500));
        sleep_ms(2);
        connection
    };
    (0..count).map(open).collect()
}

/// Opens connections that keep asking, and waits until they are old enough to be replicated.
pub(super) fn hold_connections(group: &Group, frontend: SocketAddrV4, count: usize) -> Vec<Client> {
    let connections = open_connections(group, frontend, count);
    sleep_ms(1000);
    connections
}

/// Asserts that each connection gets a further answer.
#[track_caller]
pub(super) fn assert_connections_alive(connections: &[Client]) {
    let start = now();
    for connection in connections {
        wait_for("a held connection gets an answer", || {
            let record = connection.record();
            assert!(record.failure.is_none(), "a connection breaks: {record}");
            record.is_answered_since(start)
        });
    }
}

/// Returns whether a new connection to [`WEB`] reaches `server` from the address `source`.
pub(super) fn is_served_from(group: &Group, server: Host, source: Ipv4Addr) -> bool {
    let (earlier, connection) = (
        server.list_connection_sources(WEB.port()),
        group.client.connect_tcp(WEB),
    );
    let is_answered = ask(&connection).is_some();
    let mut sources = server.list_connection_sources(WEB.port());
    connection.close();
    sources.retain(|source| !earlier.contains(source));
    is_answered && sources.iter().any(|seen| *seen.ip() == source)
}

/// Waits until the status has a finding with this id and severity, about any subject.
#[track_caller]
pub(super) fn wait_for_finding(node: Host, id: &str, severity: &str) {
    wait_for(&format!("{id} is a {severity}"), || {
        let status = query_status(node);
        let mut subjects = status
            .list_findings()
            .iter()
            .map(|finding| &finding.subject);
        subjects.any(|subject| find_own_finding(node, id, severity, subject).is_some())
    });
}
