//! Address pools that follow a home router: its advertised IPv6 prefix, or its DHCP leases.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    thread::sleep,
    time::Duration,
};

use naru_lab::{Cluster, IpFamilies, ServiceSpec};
use naru_tests::Dnsmasq;

use crate::support::{
    finding_queries::{wait_for_finding, wait_for_own_finding, wait_until_cleared},
    group::GroupBuilder,
    probe,
    scene::{assert_contains_all, cli_json, string_field, wait_until, wait_with_timeout},
};

/// Starts two nodes with a single-stack Service `web` and a pool that has the annotation
/// `naru.dev/<annotation>`, which is given with its value.
fn serve_from_pool(families: IpFamilies, annotation: &str, addresses: &str) -> Cluster {
    let group = GroupBuilder::nodes(2).with_ip_families(families);
    let cluster = group.with_pods("web", 2).with_services([]).start();
    let service = ServiceSpec::new("web", Ipv4Addr::UNSPECIFIED, 80, 3000).with_pool_address();
    let pods = &cluster.lab().topology().pods;
    let mut slice = service.endpoints_yaml(&pods.iter().map(Into::into).collect::<Vec<_>>());
    for pod in pods.iter().filter(|_| families == IpFamilies::Ipv6) {
        let (v4, v6) = (
            pod.address.to_string(),
            families.primary_address(pod.address),
        );
        slice = slice.replace("IPv4", "IPv6").replace(&v4, &v6.to_string());
    }
    let objects = format!(
        "{}---\n{slice}---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {{name: home, annotations: {{naru.dev/{annotation}}}}}
spec: {{addresses: ['{addresses}']}}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {{name: home}}
",
        service.to_yaml()
    );
    cluster
        .manifests()
        .write_file("home.yaml", &objects)
        .unwrap();
    cluster
}

fn is_served_at(cluster: &Cluster, ip: IpAddr) -> bool {
    let (client, to) = (cluster.lab().netns("client"), SocketAddr::new(ip, 80));
    let stream = probe::connect_with_timeout(client, 0, to, Duration::from_millis(300));
    stream.is_ok_and(|mut stream| probe::query_pod_name(&mut stream).is_ok())
}

/// Waits until all running agents report `ip` as the Service's address and a pod responds there.
fn wait_for_service_address(cluster: &Cluster, ip: IpAddr) {
    let expected = serde_json::json!({ip.to_string(): ["default/web"]});
    wait_with_timeout(Duration::from_secs(30), &format!("web is at {ip}"), || {
        let mut agents = cluster.agents().filter(|agent| agent.is_running());
        agents.all(|agent| cli_json(agent, "pools")["pools"][0]["given"] == expected)
            && is_served_at(cluster, ip)
    });
}

#[test]
fn a_service_follows_a_new_ipv6_prefix_and_keeps_its_old_address_until_that_expires() {
    let cluster = serve_from_pool(IpFamilies::Ipv6, "prefix-from: eth0", "::100-::1ff");
    let lab = cluster.lab();
    let router = Dnsmasq::start(lab, "192.168.56.50,192.168.56.59");
    let [old, new] = ["2001:db8:1::100", "2001:db8:2::100"].map(|text| text.parse().unwrap());
    router.switch_ipv6_prefix(1);
    wait_for_service_address(&cluster, old);
    let open = |_| {
        let mut stream = probe::connect(lab.netns("client"), 0, SocketAddr::new(old, 80)).unwrap();
        let (pod, source) = probe::query_pod_and_source(&mut stream);
        // Towards a pod with a unique local address, the SNAT source does not depend on the prefix.
        let is_client = source.ip() == stream.local_addr().unwrap().ip();
        assert!(
            is_client || source.to_string().starts_with("[fd"),
            "{source}"
        );
        (pod, stream)
    };
    let open: Vec<_> = (0..10).map(open).collect();

    router.switch_ipv6_prefix(2);
    wait_for_service_address(&cluster, new);
    for (pod, mut stream) in open {
        assert_eq!(probe::query_pod_name(&mut stream).unwrap(), pod);
    }
    drop(router);
    // A router cannot shorten an address's lifetime to less than two hours (RFC 4862), so simulate
    // the expiry.
    let expire_old_prefix = |node| {
        lab.netns(node)
            .run_ip_batch("address flush dev eth0 to 2001:db8:1::/64")
            .unwrap();
    };
    expire_old_prefix("nuc01");
    wait_until(
        "the old address is served while one node has its prefix",
        || is_served_at(&cluster, old),
    );
    expire_old_prefix("nuc02");
    wait_until("the old address is removed", || {
        let mut services = cluster
            .agents()
            .map(|agent| cli_json(agent, "services").to_string());
        services.all(|listing| !listing.contains("2001:db8:1:"))
    });
    assert!(!is_served_at(&cluster, old));
    wait_for_service_address(&cluster, new);

    // A link that bounces loses its prefix until the next router advertisement.
    let mut stream = probe::connect(lab.netns("client"), 0, SocketAddr::new(new, 80)).unwrap();
    let pod = probe::query_pod_name(&mut stream).unwrap();
    for node in ["nuc01", "nuc02"] {
        let flush =
            "address flush dev eth0 to 2001:db8::/32\nroute replace 2001:db8:2::/64 dev eth0";
        lab.netns(node).run_ip_batch(flush).unwrap();
    }
    sleep(Duration::from_secs(2));
    assert_eq!(probe::query_pod_name(&mut stream).unwrap(), pod);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_dhcp_vip_survives_node_failure_changes_with_the_servers_offer_and_is_released_with_the_service()
 {
    let cluster = serve_from_pool(IpFamilies::Ipv4, "dhcp: eth0", "192.168.56.0/24");
    let lab = cluster.lab();
    let [first, taken, second] =
        [50, 60, 70].map(|last_octet| Ipv4Addr::new(192, 168, 56, last_octet));
    let server_offering = |ip| Dnsmasq::start(lab, &format!("{ip},{ip}"));
    let server = server_offering(first);
    wait_for_service_address(&cluster, first.into());
    assert_eq!(server.leased_address("home-default-web"), Some(first));

    let owner = cluster.probe_arp_responders(first).unwrap().remove(0);
    let grants = |node: &str| {
        cluster
            .agent(node)
            .unwrap()
            .read_log()
            .matches("has 192.168.56.50 from")
            .count()
    };
    let before = grants(&owner);
    wait_until("the owner renews the lease", || grants(&owner) > before);
    cluster.agent(&owner).unwrap().kill().unwrap();
    let before = server.count_logged_messages("DHCPACK", first);
    wait_until("the other node renews the lease", || {
        server.count_logged_messages("DHCPACK", first) > before + 1
    });
    wait_for_service_address(&cluster, first.into());
    cluster.agent(&owner).unwrap().restart().unwrap();

    drop(server);
    lab.netns("lan")
        .run_ip_batch(&format!("address add {taken}/24 dev br0"))
        .unwrap();
    let server = server_offering(taken);
    wait_with_timeout(
        Duration::from_secs(30),
        "an address that another host uses is declined",
        || server.count_logged_messages("DHCPDECLINE", taken) > 0,
    );
    assert!(!is_served_at(&cluster, first.into()));
    drop(server);
    let server = server_offering(second);
    wait_for_service_address(&cluster, second.into());

    cluster
        .manifests()
        .write_file("home.yaml", "# nothing\n")
        .unwrap();
    wait_until("the lease is released", || {
        server.leased_address("home-default-web").is_none()
    });
}

#[test]
fn a_dhcp_vip_is_renewed_by_unicast_and_survives_a_second_server_and_a_server_that_forgets() {
    let cluster = serve_from_pool(IpFamilies::Ipv4, "dhcp: eth0", "192.168.56.0/24");
    let lab = cluster.lab();
    let server = Dnsmasq::start(lab, "192.168.56.50,192.168.56.59");
    let leased_address = |server: &Dnsmasq<'_>| server.leased_address("home-default-web");
    wait_with_timeout(Duration::from_secs(30), "the Service has a lease", || {
        leased_address(&server).is_some()
    });
    let vip = leased_address(&server).unwrap();
    wait_for_service_address(&cluster, vip.into());
    let count_grants = || -> usize {
        let grant = format!("has {vip} from 192.168.56.1 ");
        let logs = cluster.agents().map(|agent| agent.read_log());
        logs.map(|log| log.matches(&grant).count()).sum()
    };

    // The second server refuses every request that it sees.
    let switch = lab.netns("lan");
    switch
        .run_ip_batch("address add 192.168.56.2/24 dev br0")
        .unwrap();
    let args = "--no-daemon --conf-file=/dev/null --port=0 --interface=br0 --no-ping \
                --dhcp-authoritative --dhcp-range=192.168.56.70,192.168.56.79,2m --leasefile-ro";
    let args: Vec<&str> = args.split_whitespace().collect();
    let log = lab.dir().join("second-server.log");
    let second_server = switch.spawn_process("dnsmasq", &args, &log).unwrap();
    let before = count_grants();
    wait_until("the lease is renewed twice", || {
        count_grants() >= before + 2
    });
    assert!(
        !second_server.read_log().contains("DHCPREQUEST"),
        "a renewal was broadcast"
    );

    // This server refuses a lease that it does not know, and finds the address in use by ping.
    drop(server);
    std::fs::remove_file(lab.dir().join("leases")).unwrap();
    let server = Dnsmasq::start_with_flags(lab, "192.168.56.50,192.168.56.59", "");
    wait_with_timeout(
        Duration::from_secs(30),
        "the server knows the lease again",
        || leased_address(&server) == Some(vip),
    );
    assert!(server.count_logged_messages("DHCPNAK", vip) > 0);
    assert!(second_server.read_log().contains("DHCPDISCOVER"));
    assert!(is_served_at(&cluster, vip.into()));
    for agent in cluster.agents() {
        let log = agent.read_log();
        assert!(!log.contains("refuses"), "{log}");
    }
}

#[test]
fn a_dhcp_vip_is_announced_where_it_is_leased_and_a_later_reservation_is_reported() {
    let cluster = serve_from_pool(IpFamilies::Ipv4, "dhcp: eth1", "192.168.57.0/24");
    let lab = cluster.lab();
    // Only one node is on the second network, and has no address there.
    let (router, node) = (lab.netns("client"), lab.netns("nuc02"));
    let cable = format!(
        "link add eth1 up type veth peer name eth1 netns {}\naddress add 192.168.57.1/24 dev eth1",
        node.name()
    );
    router.run_ip_batch(&cable).unwrap();
    node.run_ip_batch("link set eth1 up").unwrap();
    for name in ["nuc01", "nuc02"] {
        let route = "route replace 192.168.57.1 via 192.168.56.1";
        lab.netns(name).run_ip_batch(route).unwrap();
    }
    let rp_filters = [
        ("ipv4/conf/all/rp_filter", "0"),
        ("ipv4/conf/eth1/rp_filter", "0"),
    ];
    node.set_sysctls(&rp_filters).unwrap();
    router.set_sysctls(&rp_filters).unwrap();
    let start_server = |reservation: &str| {
        let flags = format!("--no-ping --dhcp-authoritative --interface=eth1 {reservation}");
        Dnsmasq::start_with_flags(lab, "192.168.57.50,192.168.57.50", &flags)
    };
    let server = start_server("");
    let vip = Ipv4Addr::new(192, 168, 57, 50).into();
    wait_for_service_address(&cluster, vip);

    drop(server);
    let _server = start_server("--dhcp-host=home-default-web,192.168.57.53");
    let agent = cluster.agent("nuc02").unwrap();
    let finding = wait_for_finding(agent, "reservation-unused", "warning");
    assert_contains_all(string_field(&finding, "cause"), &["192.168.57.53"]);
    assert!((0..4).all(|_| is_served_at(&cluster, vip)));

    // The remedy is to create the Service again.
    let manifests = cluster.manifests();
    let objects = std::fs::read_to_string(manifests.dir().join("home.yaml")).unwrap();
    let (_service, others) = objects.split_once("---\n").unwrap();
    manifests.write_file("home.yaml", others).unwrap();
    wait_until_cleared(agent, "reservation-unused");
    manifests.write_file("home.yaml", &objects).unwrap();
    wait_for_service_address(&cluster, Ipv4Addr::new(192, 168, 57, 53).into());
}

#[test]
fn a_service_gets_the_dhcp_address_that_it_requests_later_and_a_lost_lease_is_trouble() {
    let cluster = serve_from_pool(IpFamilies::Ipv4, "dhcp: eth0", "192.168.56.0/24");
    let flags = "--no-ping --dhcp-authoritative";
    let server = Dnsmasq::start_with_flags(cluster.lab(), "192.168.56.50,192.168.56.59", flags);
    let manifest = cluster.manifests().dir().join("home.yaml");
    let manifest = std::fs::read_to_string(manifest).unwrap();
    let request = |last_octet: u8| {
        let ip = Ipv4Addr::new(192, 168, 56, last_octet);
        let text = manifest.replace(
            "type: LoadBalancer",
            &format!("type: LoadBalancer\n  loadBalancerIP: {ip}"),
        );
        cluster.manifests().write_file("home.yaml", &text).unwrap();
        IpAddr::from(ip)
    };
    for last_octet in [51, 52] {
        wait_for_service_address(&cluster, request(last_octet));
    }
    drop(server);
    request(53);
    for agent in cluster.agents() {
        wait_for_own_finding(agent, "lease-lost", "trouble", "192.168.56.52");
    }
}

#[test]
fn a_dhcp_lease_is_renewed_by_another_node_while_its_owner_announces_it_on_a_second_card() {
    let cluster = serve_from_pool(IpFamilies::Ipv4, "dhcp: eth1", "192.168.56.0/24");
    let (lab, switch) = (cluster.lab(), cluster.lab().netns("lan"));
    for node in ["nuc01", "nuc02"] {
        let netns = lab.netns(node);
        let cable = format!(
            "link add to-{node} up master br0 type veth peer name eth1 netns {}",
            netns.name()
        );
        switch.run_ip_batch(&cable).unwrap();
        netns.run_ip_batch("link set eth1 up").unwrap();
    }
    let flags = "--no-ping --dhcp-authoritative";
    let _server = Dnsmasq::start_with_flags(lab, "192.168.56.50,192.168.56.50", flags);
    let vip = Ipv4Addr::new(192, 168, 56, 50);
    wait_for_service_address(&cluster, vip.into());
    let report = cli_json(cluster.agent("nuc01").unwrap(), &format!("owner {vip}"));
    let owner = report["owner"].as_str().unwrap();
    let other = cluster
        .agent(if owner == "nuc01" { "nuc02" } else { "nuc01" })
        .unwrap();
    let count_renewals = || other.read_log().matches("has 192.168.56.50 from").count();
    let before = count_renewals();
    switch
        .run_ip_batch(&format!("link set to-{owner} down"))
        .unwrap();
    wait_until("the other node renews the lease", || {
        count_renewals() > before + 1
    });
    assert!(is_served_at(&cluster, vip.into()));
}
