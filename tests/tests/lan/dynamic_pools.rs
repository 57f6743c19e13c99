//! Pools whose addresses a home router decides: by its IPv6 prefix, and by DHCP.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use naru_lab::{Cluster, IpFamilies, PodKind, ServiceSpec, Topology};
use naru_tests::Dnsmasq;

use crate::{
    probe,
    scene::{cluster_options, json, wait, wait_for},
};

/// Two nodes, a pool, and a Service `web` of one family.
fn start(families: IpFamilies, annotation: &str, addresses: &str) -> Cluster {
    let mut topology = Topology::nuc_of(2).with_ip_families(families);
    let kind = if families == IpFamilies::Ipv6 {
        PodKind::EchoDual
    } else {
        PodKind::Echo
    };
    topology.add_pods("web", kind, 3000, 2);
    let options = cluster_options().services([]);
    let cluster = Cluster::start(topology, &options).unwrap();
    let service = ServiceSpec::new("web", Ipv4Addr::UNSPECIFIED, 80, 3000).from_pool();
    let pods = &cluster.lab().topology().pods;
    let mut slice = service.endpoints_yaml(&pods.iter().map(Into::into).collect::<Vec<_>>());
    for pod in pods.iter().filter(|_| families == IpFamilies::Ipv6) {
        let (v4, v6) = (pod.address.to_string(), families.primary(pod.address));
        slice = slice.replace("IPv4", "IPv6").replace(&v4, &v6.to_string());
    }
    let objects = format!(
        "{}---\n{slice}---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {{name: home, annotations: {{naru.dev/{annotation}: eth0}}}}
spec: {{addresses: ['{addresses}']}}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {{name: home}}
",
        service.yaml()
    );
    cluster.manifests().write("home.yaml", &objects).unwrap();
    cluster
}

fn answers(cluster: &Cluster, ip: IpAddr) -> bool {
    let (client, to) = (cluster.lab().node("client"), SocketAddr::new(ip, 80));
    let stream = probe::connect_within(client, 0, to, Duration::from_millis(300));
    stream.is_ok_and(|mut it| probe::who(&mut it).is_ok())
}

/// Waits until all running agents name this as the Service's address, and a pod answers there.
fn has(cluster: &Cluster, ip: IpAddr) {
    let given = serde_json::json!({ip.to_string(): ["default/web"]});
    wait_for(Duration::from_secs(30), &format!("web is at {ip}"), || {
        let mut agents = cluster.agents().filter(|it| it.is_running());
        agents.all(|it| json(it, "pools")["pools"][0]["given"] == given) && answers(cluster, ip)
    });
}

#[test]
fn a_service_follows_the_prefix_and_keeps_the_old_address_for_its_lifetime() {
    let cluster = start(IpFamilies::Ipv6, "prefix-from", "::100-::1ff");
    let lab = cluster.lab();
    let router = Dnsmasq::start(lab, "192.168.56.50,192.168.56.59");
    let [old, new] = ["2001:db8:1::100", "2001:db8:2::100"].map(|it| it.parse().unwrap());
    router.renumber(1);
    has(&cluster, old);
    let open = |_| {
        let mut stream = probe::connect(lab.node("client"), 0, SocketAddr::new(old, 80)).unwrap();
        (probe::who(&mut stream).unwrap(), stream)
    };
    let open: Vec<_> = (0..10).map(open).collect();

    router.renumber(2);
    has(&cluster, new);
    for (pod, mut stream) in open {
        assert_eq!(probe::who(&mut stream).unwrap(), pod);
    }
    drop(router);
    // A host lets no router end a lifetime in less than two hours (RFC 4862).
    let end = |node| {
        lab.node(node)
            .ip("address flush dev eth0 to 2001:db8:1::/64")
            .unwrap();
    };
    end("nuc01");
    wait("one node's knowledge is enough", || answers(&cluster, old));
    end("nuc02");
    wait("the old address is over", || {
        let mut services = cluster.agents().map(|it| json(it, "services").to_string());
        services.all(|it| !it.contains("2001:db8:1:"))
    });
    assert!(!answers(&cluster, old));
    has(&cluster, new);
}

#[test]
fn a_lease_outlives_its_node_follows_the_server_and_ends_with_the_service() {
    let cluster = start(IpFamilies::Ipv4, "dhcp", "192.168.56.0/24");
    let lab = cluster.lab();
    let [first, taken, second] = [50, 60, 70].map(|it| Ipv4Addr::new(192, 168, 56, it));
    let only = |ip| Dnsmasq::start(lab, &format!("{ip},{ip}"));
    let server = only(first);
    has(&cluster, first.into());
    assert_eq!(server.lease("home-default-web"), Some(first));

    let owner = cluster.owners(first).unwrap().remove(0);
    let grants = |node: &str| {
        cluster
            .agent(node)
            .unwrap()
            .log()
            .matches("has 192.168.56.50 from")
            .count()
    };
    let before = grants(&owner);
    wait("the owner extends it", || grants(&owner) > before);
    cluster.agent(&owner).unwrap().kill().unwrap();
    let before = server.count("DHCPACK", first);
    wait("the other node does", || {
        server.count("DHCPACK", first) > before + 1
    });
    has(&cluster, first.into());
    cluster.agent(&owner).unwrap().restart().unwrap();

    drop(server);
    lab.node("lan")
        .ip(&format!("address add {taken}/24 dev br0"))
        .unwrap();
    let server = only(taken);
    wait_for(
        Duration::from_secs(30),
        "a host's address is declined",
        || server.count("DHCPDECLINE", taken) > 0,
    );
    assert!(!answers(&cluster, first.into()));
    drop(server);
    let server = only(second);
    has(&cluster, second.into());

    cluster
        .manifests()
        .write("home.yaml", "# nothing\n")
        .unwrap();
    wait("it is released", || {
        server.lease("home-default-web").is_none()
    });
}
