//! Tests the DHCP and IPv6-prefix pools of `docs/changing-addresses.md` behind a simulated home
//! router.

use naru_lab::{IpFamilies, KubeCluster, KubeOptions, Topology};
use naru_tests::Dnsmasq;

use crate::harness::{default_options, get_field, kill_leader, kubectl, wait_until};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}
";

#[test]
fn service_status_is_updated_when_the_ipv6_prefix_or_dhcp_lease_changes() {
    let options = KubeOptions {
        topology: Topology::three_nodes_no_pods().with_ip_families(IpFamilies::DualStack),
        controller_replicas: 2,
        ..default_options()
    };
    let kube = KubeCluster::start(options).unwrap();
    let router = Dnsmasq::start(kube.lab(), "192.168.56.50,192.168.56.50");
    router.switch_ipv6_prefix(1);
    let page = include_str!("../../../docs/changing-addresses.md");
    let pool = page
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"));
    kube.apply_yaml(pool.unwrap()).unwrap();
    kubectl(&kube, "create deployment web --image=nginx --port=80");
    kube.apply_yaml(SERVICE).unwrap();
    let wait_reachable = |host: &str| {
        let url = format!("http://{host}/");
        wait_until(&url, || kube.lab().client().get(&url).is_ok());
    };
    let wait_for_addresses = |v4: &str, v6: &str| {
        let expected = format!("{v4} {v6}");
        wait_until(&expected, || {
            get_field(&kube, "service web", ".status.loadBalancer.ingress[*].ip") == expected
        });
        wait_reachable(v4);
        wait_reachable(&format!("[{v6}]"));
    };
    wait_for_addresses("192.168.56.50", "2001:db8:1::100");

    kill_leader(&kube);
    router.switch_ipv6_prefix(2);
    wait_for_addresses("192.168.56.50", "2001:db8:2::100");
    wait_reachable("[2001:db8:1::100]");

    drop(router);
    let router = Dnsmasq::start(kube.lab(), "192.168.56.60,192.168.56.60");
    wait_for_addresses("192.168.56.60", "2001:db8:2::100");
    assert!(router.leased_address("home-default-web").is_some());
    kubectl(&kube, "delete service web");
    wait_until("the DHCP lease is released", || {
        router.leased_address("home-default-web").is_none()
    });
}
