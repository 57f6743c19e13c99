//! The endpoints of a Service move, fail and are drained.

use std::net::SocketAddrV4;

use naru_simulation::{Host, ManualClient, StopReason, sleep_ms};

use super::support::{
    Service, ask, ask_once, create_cluster, describe_pool, drain_backend, identify, is_refused,
    list_other_nodes, open_answered_connection, query_status, start_members, start_single_node,
    start_with_options, wait_for, wait_for_frontend, wait_for_stable_owner, wait_until_owned_by,
    wait_until_served_by, write_manifest,
};
use crate::group::{Group, VIP, WEB};

crate::list_tests! {
    a_udp_flow_follows_its_only_endpoint_to_another_node: 1,
    a_udp_flow_follows_each_of_many_endpoint_changes: 1,
    a_udp_flow_leaves_a_previous_owner_that_has_missed_the_replacement_of_its_endpoint: 1,
    a_udp_flow_leaves_a_dead_nodes_endpoint_that_is_the_last_of_another_service: 1,
    services_with_the_same_pods_keep_their_shared_address_while_one_becomes_local: 1,
    an_address_without_a_usable_backend_keeps_an_owner_until_its_last_connection_ends: 1,
    the_connections_of_a_drained_last_backend_keep_their_address_while_the_agent_restarts: 1,
    endpoint_changes_made_while_the_agent_is_down_are_applied_when_it_restarts: 1,
    an_endpoint_without_a_node_keeps_its_connections_only_if_the_service_has_no_selector: 1,
}

fn describe_udp_service(name: &'static str, endpoints: &[Host]) -> Service {
    Service {
        protocols: &["UDP"],
        ..Service::new(name, 11, endpoints)
    }
}

/// Starts three nodes. Returns them, with the node that comes first in the election for [`VIP`] and the two others.
fn start_cluster() -> (Group, [Host; 3]) {
    let group = create_cluster(3);
    let placeholder = describe_udp_service("placeholder", &group.nodes);
    placeholder.write(&group.nodes);
    start_members(&group);
    let owner = wait_for_stable_owner(&group, VIP);
    placeholder.remove(&group.nodes);
    wait_for("the VIP is released", || group.list_owners(VIP).is_empty());
    let others = list_other_nodes(&group, owner);
    (group, [owner, others[0], others[1]])
}

#[track_caller]
fn wait_until_answered_by(flow: &ManualClient, server: Host) {
    wait_for(&format!("the flow reaches {}", server.name()), || {
        ask(flow) == Some(identify(server))
    });
}

/// Asserts that `server` answers for three seconds. Only a flow that has lasted for a while is replicated.
#[track_caller]
fn keep_asking(flow: &ManualClient, server: Host) {
    for _ in 0..12 {
        assert_eq!(ask(flow), Some(identify(server)));
        sleep_ms(250);
    }
}

fn a_udp_flow_follows_its_only_endpoint_to_another_node() {
    let group = create_cluster(3);
    start_members(&group);
    let flow = group.client.connect_udp(WEB);
    for node in [0, 1, 2, 0].map(|index| group.nodes[index]) {
        Service {
            policy: "Local",
            ..describe_udp_service("dns", &[node])
        }
        .write(&group.nodes);
        wait_until_answered_by(&flow, node);
        keep_asking(&flow, node);
    }
}

fn a_udp_flow_follows_each_of_many_endpoint_changes() {
    let (group, node, _) =
        start_single_node(|group| describe_udp_service("dns", &group.servers[..1]));
    let flow = group.client.connect_udp(WEB);
    for round in 0..=20 {
        let server = group.servers[round % 2];
        describe_udp_service("dns", &[server]).write(&[node]);
        wait_until_answered_by(&flow, server);
    }
}

fn a_udp_flow_leaves_a_previous_owner_that_has_missed_the_replacement_of_its_endpoint() {
    let (group, [owner, old, new]) = start_cluster();
    describe_udp_service("dns", &[old]).write(&group.nodes);
    assert_eq!(wait_for_stable_owner(&group, VIP), owner);
    let flow = group.client.connect_udp(WEB);
    keep_asking(&flow, old);
    owner.stop_agent(StopReason::Shutdown);
    keep_asking(&flow, old);
    describe_udp_service("dns", &[new]).write(&group.nodes);
    wait_until_answered_by(&flow, new);
}

fn a_udp_flow_leaves_a_dead_nodes_endpoint_that_is_the_last_of_another_service() {
    let (group, [owner, doomed, survivor]) = start_cluster();
    describe_udp_service("all", &[doomed, survivor]).write(&group.nodes);
    let single = Service {
        frontend: SocketAddrV4::new(VIP, 81),
        ..describe_udp_service("single", &[doomed])
    };
    single.write(&group.nodes);
    assert_eq!(wait_for_stable_owner(&group, VIP), owner);
    wait_for_frontend(&[owner], &single);
    let mut flows = (0..10).map(|_| group.client.connect_udp(WEB));
    let flow = flows
        .find(|flow| ask(flow) == Some(identify(doomed)))
        .unwrap();
    doomed.power_off();
    wait_until_answered_by(&flow, survivor);
}

fn services_with_the_same_pods_keep_their_shared_address_while_one_becomes_local() {
    let group = create_cluster(3);
    write_manifest(
        &group.nodes,
        "pool",
        &describe_pool("10.0.0.11-10.0.0.12", ""),
    );
    let write_services = |node: Host, udp_policy| {
        for (name, protocols, policy) in
            [("tcp", &["TCP"], "Cluster"), ("udp", &["UDP"], udp_policy)]
        {
            let service = Service {
                annotations: "metallb.io/allow-shared-ip: dns",
                app: "dns",
                protocols,
                policy,
                ..Service::from_pool(name, 11, &[node])
            };
            service.write(&group.nodes);
        }
    };
    start_members(&group);
    write_services(group.nodes[0], "Cluster");
    let owner = wait_for_stable_owner(&group, VIP);
    let node = *list_other_nodes(&group, owner).last().unwrap();
    write_services(node, "Local");
    wait_until_owned_by(&group, VIP, node);
    assert_eq!(ask(&group.client.connect_udp(WEB)), Some(identify(node)));
    assert_eq!(ask_once(&group, WEB), Some(identify(node)));
}

fn an_address_without_a_usable_backend_keeps_an_owner_until_its_last_connection_ends() {
    let group = create_cluster(3);
    let server = group.nodes[0];
    let service = Service {
        protocols: &["TCP"],
        ..Service::new("web", 11, &[server])
    };
    start_members(&group);
    let make_unready = || {
        Service {
            unready_endpoints: vec![server],
            ..service.clone()
        }
        .write(&group.nodes);
    };
    let drain_on_all_nodes = || {
        group
            .nodes
            .iter()
            .for_each(|node| drain_backend(*node, "web-nuc1".to_owned(), false));
    };
    for (remove_backend, cause) in [
        (
            &make_unready as &dyn Fn(),
            "is not ready in its EndpointSlice",
        ),
        (&drain_on_all_nodes, "is drained"),
    ] {
        service.write(&group.nodes);
        wait_for_stable_owner(&group, VIP);
        let connection = open_answered_connection(&group, WEB);
        remove_backend();
        // By now, a scan of the flow table has confirmed the connection.
        sleep_ms(3000);
        wait_for_stable_owner(&group, VIP);
        group.client.flush_neighbours();
        assert_eq!(ask(&connection), Some(identify(server)));
        assert!(is_refused(&group, WEB));
        let troubles = query_status(server).findings.problems;
        assert!(
            troubles
                .iter()
                .any(|trouble| trouble.message.contains(cause)),
            "{troubles:?}"
        );
        connection.close();
        wait_for("no node announces the address", || {
            group.list_owners(VIP).is_empty()
        });
    }
}

fn the_connections_of_a_drained_last_backend_keep_their_address_while_the_agent_restarts() {
    let (group, node, _) = start_single_node(|group| Service::new("web", 11, &group.nodes));
    let connection = open_answered_connection(&group, WEB);
    drain_backend(node, "web-nuc1".to_owned(), false);
    node.stop_agent(StopReason::Shutdown);
    start_with_options(node, &[]);
    sleep_ms(1500);
    group.client.flush_neighbours();
    assert_eq!(ask(&connection), Some(identify(node)));
}

fn endpoint_changes_made_while_the_agent_is_down_are_applied_when_it_restarts() {
    let (group, node, service) = start_single_node(|group| {
        Service::new(
            "web",
            11,
            &[group.nodes[0], group.servers[0], group.servers[1]],
        )
    });
    // Opens two flows for each of `servers`, and asserts that they get the servers in turn.
    let open_flows = |servers: &[Host]| {
        let flows = Vec::from_iter((0..2 * servers.len()).map(|_| group.client.connect_udp(WEB)));
        let order = Vec::from_iter(flows.iter().map(|flow| ask(flow).unwrap()));
        let (first_cycle, second_cycle) = order.split_at(servers.len());
        assert_eq!(first_cycle, second_cycle);
        assert!(
            servers
                .iter()
                .all(|server| first_cycle.contains(&identify(*server))),
            "{order:?}"
        );
        Vec::from_iter(flows.into_iter().zip(order))
    };
    node.kill_agent();
    let (removed, remaining) = service.endpoints.split_last().unwrap();
    Service::new("web", 11, remaining).write(&[node]);
    let flows = open_flows(&service.endpoints);
    start_with_options(node, &[]);
    open_flows(remaining);
    for (flow, old_server) in flows {
        assert_eq!(
            ask(&flow).unwrap() == old_server,
            old_server != identify(*removed)
        );
    }
}

fn an_endpoint_without_a_node_keeps_its_connections_only_if_the_service_has_no_selector() {
    let group = create_cluster(1);
    let server = group.servers[0];
    start_with_options(group.nodes[0], &[]);
    for (selector, survives) in [("{}", true), ("{app: database}", false)] {
        let write = |endpoints: &str| {
            let text = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: database}},
                  spec: {{type: LoadBalancer, loadBalancerIP: {VIP}, selector: {selector}, ports: [{{port: 80}}]}}}}\n---\n\
                 {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{{port: 80}}],
                  metadata: {{name: database, labels: {{kubernetes.io/service-name: database}}}}, endpoints: [{endpoints}]}}"
            );
            write_manifest(&group.nodes, "database", &text);
        };
        write(&format!("{{addresses: [{}]}}", server.ip()));
        wait_until_served_by(&group, WEB, &[server]);
        let connection = open_answered_connection(&group, WEB);
        write("");
        wait_for("new clients are not served", || {
            ask_once(&group, WEB).is_none()
        });
        sleep_ms(1000);
        assert_eq!(ask(&connection).is_some(), survives, "{selector}");
    }
}
