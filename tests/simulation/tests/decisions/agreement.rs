//! Nodes that each read their own manifests agree on the allocation of addresses, and on their owners.

use std::{fs, os::unix::fs::PermissionsExt};

use naru_simulation::{Host, StopReason, read_log, sleep_ms, wait_until};

use super::support::{
    Service, ask_once, assert_holds_for_ms, create_cluster, describe_pool, drain_backend,
    find_own_finding, has_finding, identify, list_other_nodes, query_allocation_failure,
    query_election, query_frontends, query_gossip, query_status, restart_agent, start_members,
    wait_for, wait_for_frontend, wait_for_stable_owner, wait_until_cleared, wait_until_owned_by,
    wait_until_ready, write_manifest,
};
use crate::group::Group;

crate::list_tests! {
    nodes_allocate_the_same_addresses_regardless_of_the_order_they_see_services_in: 1,
    a_vip_released_by_one_service_is_allocated_to_another_service_on_every_node: 1,
    only_one_node_announces_a_vip_even_if_the_nodes_manifests_differ: 1,
    a_node_that_does_not_know_a_vip_leaves_it_to_the_others_until_it_does: 1,
    a_vip_moves_after_its_elected_node_restarts_without_a_configuration: 1,
    a_vip_with_policy_local_stays_after_its_only_candidate_restarts_without_a_configuration: 1,
    a_vip_moves_away_from_a_node_on_which_all_its_backends_are_drained: 1,
    a_node_with_a_different_gossip_key_is_rejected: 1,
    with_traffic_policy_local_the_vip_follows_a_rolling_update_without_losing_requests: 1,
}

fn write_pool(readers: &[Host], advertisement: &str) {
    write_manifest(
        readers,
        "pool",
        &describe_pool("10.0.0.30-10.0.0.32", advertisement),
    );
}

fn start_cluster() -> Group {
    let group = create_cluster(3);
    write_pool(&group.nodes, "");
    start_members(&group);
    group
}

fn start_cluster_with_service() -> (Group, Service) {
    let group = start_cluster();
    let service = Service::from_pool("alpha", 30, &group.nodes);
    service.write(&group.nodes);
    wait_for_frontend(&group.nodes, &service);
    service.assert_served(&group);
    (group, service)
}

fn nodes_allocate_the_same_addresses_regardless_of_the_order_they_see_services_in() {
    let group = start_cluster();
    let (all, allocator, survivors) = (&group.nodes, group.nodes[0], &group.nodes[1..]);
    let [beta, alpha, gamma] = [("beta", 30), ("alpha", 31), ("gamma", 32)]
        .map(|(name, number)| Service::from_pool(name, number, all));
    // The allocating node has not seen the Service yet, and no other node allocates an address in its place.
    beta.write(survivors);
    wait_for("the other nodes wait for nuc1 to allocate", || {
        query_allocation_failure(survivors[0], "beta").is_some_and(|reason| reason.contains("nuc1"))
    });
    assert!(query_frontends(survivors[1], "beta").is_empty());
    beta.write(&[allocator]);
    wait_for_frontend(all, &beta);
    beta.assert_served(&group);
    // `alpha` sorts first by name, but must not take the address that `beta` already has.
    alpha.write(all);
    wait_for_frontend(all, &alpha);
    wait_for_frontend(all, &beta);

    // The next allocating node knows the existing allocations.
    allocator.kill_agent();
    for &node in survivors {
        wait_for("nuc1 is lost", || {
            query_gossip(node).lost_members == ["nuc1"]
        });
    }
    gamma.write(survivors);
    wait_for_frontend(survivors, &gamma);
    // Only the agent is lost, so the server on its node still gets connections.
    wait_for_stable_owner(&group, beta.ip());
    beta.assert_served(&group);
    beta.remove(survivors);
    wait_for_frontend(survivors, &alpha);

    // The first node returns without its saved state, and with outdated manifests.
    allocator.remove_file("state/state.json");
    group.start_agent(allocator);
    wait_for_frontend(all, &alpha);
    wait_until_ready(all);
    // It does not release the address of a Service that it has not seen, and adopts that allocation.
    wait_for_frontend(survivors, &gamma);
    gamma.write(&[allocator]);
    wait_for_frontend(all, &gamma);
    wait_for_frontend(all, &alpha);
    wait_for_stable_owner(&group, alpha.ip());
    alpha.assert_served(&group);
}

fn a_vip_released_by_one_service_is_allocated_to_another_service_on_every_node() {
    let group = start_cluster();
    let blue = Service {
        target_port: 3000,
        ..Service::new("blue", 32, &group.nodes)
    };
    let [red, moved_red] = [32, 31].map(|number| Service::new("red", number, &group.nodes));
    for service in [&red, &moved_red, &blue] {
        service.write(&group.nodes);
        wait_for_frontend(&group.nodes, service);
    }
    blue.assert_served(&group);
}

fn only_one_node_announces_a_vip_even_if_the_nodes_manifests_differ() {
    let (group, service) = start_cluster_with_service();
    let ip = service.ip();
    for &node in &group.nodes {
        let selector = format!(
            "nodeSelectors: [{{matchLabels: {{kubernetes.io/hostname: {}}}}}]",
            node.name()
        );
        write_pool(&[node], &selector);
    }
    for &node in &group.nodes {
        wait_for("the node elects itself", || {
            query_election(node, ip).candidates[0].node == node.name()
        });
    }
    wait_for("the two nodes that do not announce the VIP warn", || {
        let warns = |node: &&Host| {
            find_own_finding(**node, "elections-differ", "warning", &ip.to_string()).is_some()
        };
        group.nodes.iter().filter(warns).count() == 2
    });
    let owners = group.list_owners(ip);
    assert_holds_for_ms("the VIP has one owner", 2000, || {
        owners.len() == 1 && group.list_owners(ip) == owners
    });
    service.assert_served(&group);

    write_pool(&group.nodes, "");
    for &node in &group.nodes {
        wait_until_cleared(node, "elections-differ");
    }
}

fn a_node_that_does_not_know_a_vip_leaves_it_to_the_others_until_it_does() {
    let group = start_cluster();
    let service = Service::new("alpha", 31, &group.nodes);
    // The informed node allocates the addresses, and another one comes first in the election for this one.
    let (ip, informed, first) = (service.ip(), group.nodes[0], group.nodes[1]);
    service.write(&[informed]);
    wait_for_frontend(&[informed], &service);
    wait_until_owned_by(&group, ip, informed);
    assert_holds_for_ms("the informed node has the VIP", 2000, || {
        group.list_owners(ip) == [informed]
    });
    service.assert_served(&group);
    service.write(&group.nodes);
    wait_until_owned_by(&group, ip, first);
    assert_eq!(
        query_election(informed, ip).candidates[0].node,
        first.name()
    );
}

/// Restarts the preferred node, which has the only endpoint, with a broken manifest. Returns whether it keeps the VIP.
fn keeps_vip_after_restart_without_configuration(policy: &'static str) -> bool {
    let group = start_cluster();
    let node = group.nodes[0];
    let preference = "preferredNodeSelectors: [{weight: 9, preference: {matchLabels: {kubernetes.io/hostname: nuc1}}}]";
    write_pool(&group.nodes, preference);
    let service = Service {
        policy,
        ..Service::new("alpha", 30, &[node])
    };
    service.write(&group.nodes);
    wait_until_owned_by(&group, service.ip(), node);
    let runner_up = query_election(node, service.ip()).candidates.remove(1).node;
    node.stop_agent(StopReason::Shutdown);
    fs::remove_dir_all(node.path("state/last-valid")).unwrap();
    write_manifest(&[node], "pool", "kind: [");
    restart_agent(&group, node);
    let source = query_status(node).config_source;
    assert!(!source.is_latest_config_applied && source.config_age_secs.is_none());
    assert!(has_finding(node, "no-configuration"));
    sleep_ms(2000);
    let owner = wait_for_stable_owner(&group, service.ip());
    assert_holds_for_ms("the VIP stays", 1000, || {
        group.list_owners(service.ip()) == [owner]
    });
    service.assert_served(&group);
    assert!(owner == node || owner.name() == runner_up, "{owner:?}");
    owner == node
}

fn a_vip_moves_after_its_elected_node_restarts_without_a_configuration() {
    assert!(!keeps_vip_after_restart_without_configuration("Cluster"));
}

fn a_vip_with_policy_local_stays_after_its_only_candidate_restarts_without_a_configuration() {
    assert!(keeps_vip_after_restart_without_configuration("Local"));
}

fn a_vip_moves_away_from_a_node_on_which_all_its_backends_are_drained() {
    let (group, service) = start_cluster_with_service();
    let (ip, old_owner) = (service.ip(), wait_for_stable_owner(&group, service.ip()));
    for node in &group.nodes {
        drain_backend(old_owner, format!("default/alpha-{}", node.name()), true);
    }
    for node in list_other_nodes(&group, old_owner) {
        wait_for("another node is elected", || {
            query_election(node, ip)
                .owner_node
                .is_some_and(|owner| owner != old_owner.name())
        });
    }
    service.assert_served(&group);
    let mut candidates = query_election(old_owner, ip).candidates.into_iter();
    let candidate = candidates
        .find(|candidate| candidate.node == old_owner.name())
        .unwrap();
    assert_eq!(
        format!("{:?}", candidate.ineligible_reason),
        "Some(VipUnavailable)"
    );
}

fn a_node_with_a_different_gossip_key_is_rejected() {
    let group = start_cluster();
    let (member, stranger) = (group.nodes[0], group.nodes[2]);
    stranger.stop_agent(StopReason::Shutdown);
    stranger.write_file("key", "another secret, long enough as well\n");
    restart_agent(&group, stranger);
    wait_for("gossip with the wrong key is rejected and counted", || {
        let gossip = query_gossip(member);
        gossip.members.len() == 2 && gossip.authentication_failures > 10
    });
    assert_eq!(query_gossip(stranger).members.len(), 1);

    // The agent refuses a key file that other users can read.
    stranger.stop_agent(StopReason::Shutdown);
    fs::set_permissions(stranger.path("key"), fs::Permissions::from_mode(0o644)).unwrap();
    group.start_agent(stranger);
    wait_for("the agent exits", || !stranger.has_agent());
    assert!(
        read_log()
            .lines()
            .any(|line| line.contains("the agent fails") && line.contains("chmod 600"))
    );
}

/// In each step, the new endpoint becomes ready, and the old one terminates but serves until it is removed.
fn with_traffic_policy_local_the_vip_follows_a_rolling_update_without_losing_requests() {
    let group = start_cluster();
    let describe = |ready: Host, terminating: &[Host]| Service {
        policy: "Local",
        terminating_endpoints: terminating.into(),
        ..Service::from_pool("ingress", 30, &[&[ready], terminating].concat())
    };
    let service = describe(group.nodes[0], &[]);
    service.write(&group.nodes);
    wait_until_owned_by(&group, service.ip(), group.nodes[0]);
    // Returns the server that answers. A repeated SYN would come too late, so no packet may be lost.
    let send_request = || ask_once(&group, service.frontend).expect("a request is lost");
    for step in 0..3 {
        let [old, new] = [step, (step + 1) % 3].map(|index| group.nodes[index]);
        assert_eq!(send_request(), identify(old));
        describe(new, &[old]).write(&group.nodes);
        wait_until("the new endpoint's node has the address", 5000, || {
            send_request() == identify(new) && group.list_owners(service.ip()) == [new]
        });
        describe(new, &[]).write(&group.nodes);
        assert_holds_for_ms("the new endpoint serves", 300, || {
            send_request() == identify(new)
        });
    }
}
