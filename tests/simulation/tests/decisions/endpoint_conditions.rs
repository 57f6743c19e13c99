//! Open and new flows while endpoints fail their readiness probes, terminate, or get a new port name.

use std::collections::BTreeSet;

use lb_api::{Reply, Request};
use naru_simulation::{Host, ManualClient, StopReason};

use super::support::{
    Service, ask, ask_once, assert_connections_alive, create_cluster, has_failed_with,
    hold_connections, identify, is_served_by, open_answered_connection, query_backends,
    query_services, start_single_node, start_with_options, wait_for, wait_until_served_by,
    write_manifest,
};
use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    an_endpoint_that_fails_its_readiness_probe_keeps_its_connections_and_gets_no_other_traffic: 1,
    a_terminating_endpoint_gets_no_new_connections_and_keeps_existing_ones_until_it_is_removed: 1,
    connections_to_a_removed_endpoint_survive_if_the_agent_is_configured_not_to_reset_them: 1,
    connections_survive_while_the_service_and_its_slice_disagree_about_the_name_of_a_port: 1,
}

/// A node with a Service of four endpoints.
struct Scene {
    group: Group,
    node: Host,
    service: Service,
    /// The endpoints whose condition the test changes. One is on the node, and one is remote.
    affected: [Host; 2],
    others: [Host; 2],
}

impl Scene {
    fn start() -> Self {
        let (group, node, service) = start_single_node(|group| {
            let third_server = [Host::add("server23", 23)];
            let endpoints = [&group.nodes[..], &group.servers, &third_server].concat();
            Service::new("web", 11, &endpoints)
        });
        Self {
            affected: [0, 1].map(|index| service.endpoints[index]),
            others: [2, 3].map(|index| service.endpoints[index]),
            group,
            node,
            service,
        }
    }

    fn is_affected(&self, server: u8) -> bool {
        self.affected.map(identify).contains(&server)
    }

    /// Opens two flows for each endpoint. Returns them, each with its server.
    fn open_flows(&self, open: impl Fn() -> ManualClient) -> Vec<(ManualClient, u8)> {
        let flows = Vec::from_iter((0..2 * self.service.endpoints.len()).map(|_| {
            let flow = open();
            let server = ask(&flow).unwrap();
            (flow, server)
        }));
        let servers = BTreeSet::from_iter(flows.iter().map(|(_, server)| *server));
        assert_eq!(servers.len(), self.service.endpoints.len());
        flows
    }

    fn open_connections(&self) -> Vec<(ManualClient, u8)> {
        self.open_flows(|| open_answered_connection(&self.group, WEB))
    }

    fn open_udp_flows(&self) -> Vec<(ManualClient, u8)> {
        self.open_flows(|| self.group.client.connect_udp(WEB))
    }

    /// Writes `service`, and waits until the affected endpoints have `condition` for both protocols.
    fn apply(&self, service: &Service, condition: &str) {
        service.write(&[self.node]);
        wait_for("the conditions are applied", || {
            let backends = query_backends(self.node).into_iter();
            let changed = backends.filter(|backend| backend.condition == condition);
            changed.count() == 2 * self.affected.len()
        });
    }

    fn remove_affected_endpoints(&self) {
        Service::new("web", 11, &self.others).write(&[self.node]);
        wait_for("the endpoints are removed", || {
            query_backends(self.node).len() == 2 * self.others.len()
        });
    }

    #[track_caller]
    fn assert_only_others_get_new_flows(&self) {
        for _ in 0..10 {
            assert!(is_served_by(&self.group, WEB, &self.others));
            let server = ask(&self.group.client.connect_udp(WEB)).unwrap();
            assert!(!self.is_affected(server));
        }
    }
}

#[track_caller]
fn assert_flows_keep_their_servers(flows: &[(ManualClient, u8)]) {
    for (flow, server) in flows {
        assert_eq!(ask(flow), Some(*server), "{}", flow.record());
    }
}

fn an_endpoint_that_fails_its_readiness_probe_keeps_its_connections_and_gets_no_other_traffic() {
    let scene = Scene::start();
    let (connections, udp_flows) = (scene.open_connections(), scene.open_udp_flows());
    let service = Service {
        unready_endpoints: scene.affected.into(),
        ..scene.service.clone()
    };
    scene.apply(&service, "unhealthy");

    assert_flows_keep_their_servers(&connections);
    scene.assert_only_others_get_new_flows();
    for (flow, _) in udp_flows {
        assert!(!scene.is_affected(ask(&flow).unwrap()));
    }
}

fn a_terminating_endpoint_gets_no_new_connections_and_keeps_existing_ones_until_it_is_removed() {
    let scene = Scene::start();
    let (mut connections, mut udp_flows) = (scene.open_connections(), scene.open_udp_flows());
    let service = Service {
        terminating_endpoints: scene.affected.into(),
        ..scene.service.clone()
    };
    scene.apply(&service, "draining");
    scene.assert_only_others_get_new_flows();
    assert_flows_keep_their_servers(&connections);
    assert_flows_keep_their_servers(&udp_flows);

    scene.remove_affected_endpoints();
    for (connection, _) in connections.extract_if(.., |(_, server)| scene.is_affected(*server)) {
        assert_eq!(ask(&connection), None);
        assert!(has_failed_with(&connection, "ECONNRESET"));
    }
    for (flow, _) in udp_flows.extract_if(.., |(_, server)| scene.is_affected(*server)) {
        assert!(!scene.is_affected(ask(&flow).unwrap()));
    }
    assert_flows_keep_their_servers(&connections);
    assert_flows_keep_their_servers(&udp_flows);
    scene.assert_only_others_get_new_flows();
}

fn connections_to_a_removed_endpoint_survive_if_the_agent_is_configured_not_to_reset_them() {
    let scene = Scene::start();
    let restart_agent = || {
        scene.node.stop_agent(StopReason::Shutdown);
        start_with_options(scene.node, &["--gone-flows=leave".to_owned()]);
    };
    restart_agent();
    let connections = scene.open_connections();
    scene.remove_affected_endpoints();
    assert_flows_keep_their_servers(&connections);
    scene.assert_only_others_get_new_flows();

    restart_agent();
    assert_flows_keep_their_servers(&connections);
    let Ok(Reply::Flows(listing)) = scene.node.request(&Request::Flows(1000)) else {
        panic!("the agent lists no flows");
    };
    assert!(listing.flows.len() >= connections.len());
    assert!(listing.flows.iter().all(|flow| flow.backend.is_some()));
}

/// The new name reaches the Service first, and its EndpointSlice later.
fn connections_survive_while_the_service_and_its_slice_disagree_about_the_name_of_a_port() {
    let group = create_cluster(1);
    let (node, servers) = (group.nodes[0], [&group.nodes[..], &group.servers].concat());
    let write_service = |name: &str, target_port: &str| {
        let text = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: web}}, spec: {{type: LoadBalancer,
              loadBalancerIP: {VIP}, selector: {{app: web}}, ports: [{{name: '{name}', port: 80, targetPort: {target_port}}}]}}}}"
        );
        write_manifest(&[node], "service", &text);
    };
    let endpoints = String::from_iter(servers.iter().map(|host| {
        host.set_serving(PORT_ON_NODES, true);
        format!("{{addresses: [{}], nodeName: {}}},", host.ip(), host.name())
    }));
    // The Service lacks the other port's name too, as if one edit had renamed both.
    let write_slice = |name: &str| {
        let text = format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, endpoints: [{endpoints}],
              ports: [{{name: admin, port: 9}}, {{name: '{name}', port: {PORT_ON_NODES}}}],
              metadata: {{name: web, labels: {{kubernetes.io/service-name: web,
              endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io}}}}}}"
        );
        write_manifest(&[node], "slice", &text);
    };
    let port_number = PORT_ON_NODES.to_string();
    write_service("", &port_number);
    write_slice("");
    start_with_options(node, &[]);
    wait_until_served_by(&group, WEB, &servers);
    let connections = hold_connections(&group, WEB, servers.len());

    // A named target port does not say which of the slice's ports it is, so new clients have to wait.
    for (name, target_port, serves_new_clients) in
        [("first", &*port_number, true), ("second", "http", false)]
    {
        write_service(name, target_port);
        wait_for("the agent has the name", || {
            let services = query_services(node);
            services.iter().any(|service| service.name.ends_with(name))
        });
        assert_eq!(
            ask_once(&group, WEB).is_some(),
            serves_new_clients,
            "{name}"
        );
        assert_connections_alive(&connections);
        write_slice(name);
        wait_until_served_by(&group, WEB, &servers);
        assert_connections_alive(&connections);
    }
}
