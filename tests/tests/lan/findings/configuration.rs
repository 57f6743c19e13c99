//! Findings about a valid configuration that the host or another object contradicts.

use std::net::Ipv4Addr;

use naru_lab::ServiceSpec;

use super::{build_pool, replace_pool};
use crate::{
    host::discovery::add_second_nic,
    support::{
        finding_queries::{
            extract_remedy, wait_for_finding, wait_for_own_finding, wait_until_cleared,
        },
        group::{GroupBuilder, write_config},
        scene::{NODE, Scene, VIP, assert_contains_all, string_field, wait_until},
    },
};

#[test]
fn a_missing_ip_family_a_taken_external_ip_and_an_unused_dhcp_interface_are_named_until_corrected()
{
    let interface = ["--interface", "eth0"];
    let mut scene = Scene::with_apps(
        &["web", "other"],
        1,
        &build_pool(&format!("{VIP}/32")),
        &interface,
    );
    let web = ServiceSpec::new("web", VIP, 80, 3000).with_pool_address();
    scene.expose_service(&web);
    wait_until("the Service has its address", || {
        !scene.announced_vips().is_empty()
    });

    let other = ServiceSpec::new("other", Ipv4Addr::UNSPECIFIED, 80, 3000).with_pool_address();
    scene
        .manifests
        .write_endpoints(&other, scene.lab.topology().pods_of_app("other"))
        .unwrap();
    let write_external_ip = |ip: Ipv4Addr| {
        let service = other
            .clone()
            .with_spec_field("externalIPs", &format!("[{ip}]"));
        let manifest = service.to_yaml().replace("LoadBalancer", "ClusterIP");
        scene.manifests.write_file("other.yaml", &manifest).unwrap();
    };
    write_external_ip(VIP);
    wait_for_own_finding(
        &scene.agent,
        "external-ip-taken",
        "warning",
        "default/other:80",
    );
    write_external_ip(Ipv4Addr::new(203, 0, 113, 7));
    wait_until_cleared(&scene.agent, "external-ip-taken");

    let dual_stack = web
        .with_spec_field("ipFamilyPolicy", "RequireDualStack")
        .with_spec_field("ipFamilies", "[IPv4, IPv6]");
    scene.expose_service(&dual_stack);
    wait_for_own_finding(
        &scene.agent,
        "second-address-missing",
        "warning",
        "default/web",
    );
    replace_pool(&scene, &format!("{VIP}/32, 'fd00::11/128'"));
    wait_until_cleared(&scene.agent, "second-address-missing");

    scene.expose_service(
        &dual_stack
            .clone()
            .with_annotation("metallb.io/address-pool", "typo"),
    );
    wait_for_own_finding(&scene.agent, "request-not-met", "warning", "default/web");
    scene.client().get(&dual_stack.url("/")).unwrap();
    scene.expose_service(&dual_stack);
    wait_until_cleared(&scene.agent, "request-not-met");

    add_second_nic(&scene.lab, "client");
    let pool = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, \
                metadata: {name: leased, annotations: {naru.dev/dhcp: eth1}}, \
                spec: {addresses: [172.16.0.0/24], autoAssign: false}}";
    scene.manifests.write_file("leased.yaml", pool).unwrap();
    let finding = wait_for_own_finding(&scene.agent, "dhcp-interface-unused", "warning", "leased");
    let added = extract_remedy(&finding, "add ");
    let args = added.iter().map(String::as_str).chain(interface);
    scene.restart_agent_with(&args.collect::<Vec<_>>());
    wait_until_cleared(&scene.agent, "dhcp-interface-unused");
}

#[test]
fn a_foreign_copy_a_misspelt_node_and_a_broken_check_of_a_floating_address_are_named_until_corrected()
 {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let change_address = |action: &str| {
        let command = format!("address {action} {VIP}/24 dev eth0");
        lab.netns(NODE).run_ip_batch(&command).unwrap();
    };
    change_address("add");
    let check = lab.write_program("check", "#!/missing/sh\n").unwrap();
    let configure = |node: &str| {
        let config = format!(
            "floating_addresses: [{{addresses: [{VIP}], priority: {{{node}: 2}}, \
             health_checks: [{{command: [{}], interval: 200ms}}]}}]",
            check.display()
        );
        write_config(&lab, &config)
    };
    let agent = lab.start_agent(NODE, configure("nuc1")).unwrap();

    let finding = wait_for_own_finding(&agent, "priority-omits-node", "warning", VIP);
    assert_contains_all(string_field(&finding, "remedy"), &[NODE]);
    configure(NODE);
    wait_until_cleared(&agent, "priority-omits-node");

    wait_for_own_finding(&agent, "floating-address-foreign", "warning", VIP);
    change_address("del");
    wait_until_cleared(&agent, "floating-address-foreign");

    let finding = wait_for_finding(&agent, "check-cannot-run", "warning");
    assert_contains_all(string_field(&finding, "cause"), &[check.to_str().unwrap()]);
    lab.write_program("check", "#!/bin/sh\n").unwrap();
    wait_until_cleared(&agent, "check-cannot-run");
}
