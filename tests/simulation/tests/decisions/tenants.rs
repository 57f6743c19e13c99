//! A Service that asks for too much, or for an address that it cannot have, is named and harms no other.

use std::net::{Ipv4Addr, SocketAddrV4};

use lb_api::ProblemKind;
use naru_simulation::{Host, StopReason, Switch, wait_until};

use super::support::{
    Service, ask_once, assert_holds_for_ms, create_cluster, describe_pool, has_finding, identify,
    query_services, query_status, start_single_node, start_with_options, wait_for_own_finding,
    wait_until_cleared, wait_until_owned_by, wait_until_served_by, write_manifest,
};
use crate::group::{PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    an_oversized_service_is_refused_alone_and_a_thousand_maglev_ports_fit: 1,
    a_missing_ip_family_a_taken_external_ip_and_an_unused_dhcp_interface_are_named_until_corrected: 1,
}

/// Writes the Service `aaa/other`, whose ports from 1 to `port_count` all lead to the server on `node`.
fn write_other_service(node: Host, annotations: &str, port_count: u16, external_ips: &[Ipv4Addr]) {
    let list_ports = |number: fn(u16) -> u16| {
        let ports = 1..=port_count;
        String::from_iter(ports.map(|port| format!("{{name: p{port}, port: {}}},", number(port))))
    };
    let text = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{namespace: aaa, name: other, annotations: {{{annotations}}}}},
          spec: {{ports: [{}], externalIPs: {external_ips:?}}}}}\n---\n\
         {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{}],
          metadata: {{namespace: aaa, name: other, labels: {{kubernetes.io/service-name: other}}}},
          endpoints: [{{addresses: [{}]}}]}}",
        list_ports(|port| port),
        list_ports(|_| PORT_ON_NODES),
        node.ip()
    );
    write_manifest(&[node], "other", &text);
}

fn an_oversized_service_is_refused_alone_and_a_thousand_maglev_ports_fit() {
    let (group, node, _) = start_single_node(|group| Service::new("web", 11, &group.servers));
    let ips = Vec::from_iter(
        (0..260_u16)
            .map(|index| Ipv4Addr::new(10, 99, (index / 200) as u8, (index % 200) as u8 + 1)),
    );
    write_other_service(node, "", 260, &ips);
    let cause = wait_for_own_finding(node, "over-limit", "trouble", "aaa/other");
    assert!(
        cause.starts_with("aaa/other is not served: it has 67600 frontends")
            && cause.contains("is 8192"),
        "{cause}"
    );
    node.stop_agent(StopReason::Shutdown);
    start_with_options(node, &[]);
    Service::new("web", 11, &[node]).write(&[node]);
    wait_until_served_by(&group, WEB, &[node]);
    wait_for_own_finding(node, "over-limit", "trouble", "aaa/other");
    let troubles = query_status(node).findings.problems;
    assert_eq!(troubles[0].kind, ProblemKind::OverLimit);

    write_other_service(node, "naru.dev/algorithm: maglev", 1000, &ips[..1]);
    wait_until_cleared(node, "over-limit");
    assert_eq!(query_status(node).findings.problems, []);
    wait_until("the maps have grown for the ports", 1000, || {
        let mut ports = query_services(node);
        ports.retain(|port| port.name.starts_with("aaa/other:") && port.algorithm == "maglev");
        ports.len() == 1000
    });
    group.client.set_gateway(node.ip());
    let server = ask_once(&group, SocketAddrV4::new(ips[0], 1000));
    assert_eq!(server, Some(identify(node)));
}

fn a_missing_ip_family_a_taken_external_ip_and_an_unused_dhcp_interface_are_named_until_corrected()
{
    let group = create_cluster(1);
    let node = group.nodes[0];
    node.add_card(Switch::add(), 101);
    write_manifest(&[node], "pool", &describe_pool(&format!("{VIP}/32"), ""));
    let web = Service {
        protocols: &["TCP"],
        ..Service::from_pool("web", 11, &[node])
    };
    web.write(&[node]);
    let mut options = vec!["--interface=eth0".to_owned()];
    start_with_options(node, &options);
    wait_until_owned_by(&group, VIP, node);

    write_other_service(node, "", 80, &[VIP]);
    wait_for_own_finding(node, "external-ip-taken", "warning", "aaa/other:p80");
    write_other_service(node, "", 80, &[Ipv4Addr::new(203, 0, 113, 7)]);
    wait_until_cleared(node, "external-ip-taken");

    let dual_stack = Service {
        further_spec: "ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv4, IPv6],",
        ..web
    };
    dual_stack.write(&[node]);
    wait_for_own_finding(node, "second-address-missing", "warning", "default/web");
    let pool = describe_pool(&format!("{VIP}/32, 'fd00::11/128'"), "");
    write_manifest(&[node], "pool", &pool);
    wait_until_cleared(node, "second-address-missing");

    let misspelt = Service {
        annotations: "metallb.io/address-pool: typo",
        ..dual_stack.clone()
    };
    misspelt.write(&[node]);
    wait_for_own_finding(node, "request-not-met", "warning", "default/web");
    assert_eq!(ask_once(&group, WEB), Some(identify(node)));
    dual_stack.write(&[node]);
    wait_until_cleared(node, "request-not-met");

    let pool = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, \
                metadata: {name: leased, annotations: {naru.dev/dhcp: eth1}}, \
                spec: {addresses: [10.0.1.0/24], autoAssign: false}}";
    write_manifest(&[node], "leased", pool);
    wait_for_own_finding(node, "dhcp-interface-unused", "warning", "leased");
    let status = query_status(node);
    let mut findings = status.list_findings().iter();
    let finding = findings.find(|finding| finding.id == "dhcp-interface-unused");
    let (_, advice) = finding.unwrap().remedy.rsplit_once("add ").unwrap();
    let flags = advice.split([',', ';', '(', '`']).next().unwrap();
    options.extend(flags.split_whitespace().map(str::to_owned));
    node.stop_agent(StopReason::Shutdown);
    start_with_options(node, &options);
    assert_holds_for_ms("the finding stays away", 2000, || {
        !has_finding(node, "dhcp-interface-unused")
    });
}
