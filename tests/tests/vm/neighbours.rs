//! Tests Naru together with Calico's IPIP tunnel and kube-proxy's IPVS mode, which need loadable
//! kernel modules. The cases configure the kernel as Calico and kube-proxy do, without running
//! either program.

use std::{collections::BTreeMap, thread, time::Duration};

use libtest_mimic::Failed;
use naru_lab::retry_until_ok;

use crate::{
    guest::Guest,
    vm_testbed::{VmTestbed, shared_testbed},
};

/// The time allowed for agents in emulated VMs to converge after a change.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// The address of the Service whose pods are behind the tunnel.
const POD_VIP: &str = "192.168.56.12";
/// A cluster IP that only IPVS serves.
const CLUSTER_IP: &str = "10.96.0.11";
/// The size of a download that needs full-sized segments in the tunnel.
const DOWNLOAD_BYTES: usize = 200_000;

/// Tests that agents without `--interface` discover `tunl0`, which has no Ethernet header, and
/// reach the pods behind it.
pub(crate) fn pods_behind_an_ipip_tunnel_are_reachable() -> Result<(), Failed> {
    let testbed = shared_testbed();
    on_each_node(testbed, |number, node| {
        create_ipip_tunnel(testbed, number, node);
        start_pod(number, node);
        let manifests = pod_service_manifest(testbed);
        node.sh(&format!(
            "echo '{manifests}' >/etc/naru/manifests/pods.yaml"
        ));
        let router = testbed.client.machine.address;
        node.sh(&format!("ip route replace default via {router}"));
        node.sh("sed -i 's/--interface [^ \"]*//g' /etc/naru/naru.env && systemctl restart naru");
    });
    wait_for_even_shares(testbed, &testbed.client, &format!("{POD_VIP}/name"));
    for node in &testbed.nodes {
        let status = node.naru_json("status");
        let attachments = status["attachments"].as_array().expect("attachments");
        let on_tunnel = attachments.iter().any(|link| link["interface"] == "tunl0");
        assert!(on_tunnel, "{status:#}");
    }
    // With round robin, this downloads once from each pod.
    for _ in &testbed.nodes {
        let download = format!("curl -sS --max-time 30 {POD_VIP}/large | wc -c");
        assert_eq!(testbed.client.sh(&download), DOWNLOAD_BYTES.to_string());
    }
    Ok(())
}

/// Tests that only one node announces and serves the VIP when every node has it on `kube-ipvs0` and
/// has an IPVS service for it.
pub(crate) fn vip_on_kube_ipvs0_is_announced_by_one_node() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let vip = testbed.layout.vip.to_string();
    on_each_node(testbed, |_, node| {
        // Like kube-proxy's `strictARP`: the kernel does not answer ARP for the addresses on
        // kube-ipvs0.
        node.sh("sysctl net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2");
        node.sh("modprobe dummy numdummies=0 && ip link add kube-ipvs0 type dummy");
        node.sh("modprobe -a ip_vs ip_vs_rr nf_conntrack && sysctl net.ipv4.vs.conntrack=1");
        for address in [&vip, CLUSTER_IP] {
            node.sh(&format!("ipvsadm -A -t {address}:80 -s rr"));
            for backend in testbed.layout.nodes() {
                let backend = backend.address;
                node.sh(&format!("ipvsadm -a -t {address}:80 -r {backend}:3000 -m"));
            }
            node.sh(&format!("ip address add {address}/32 dev kube-ipvs0"));
        }
        // kube-proxy masquerades the node's own traffic to a cluster IP.
        node.sh(&format!(
            "iptables -t nat -A POSTROUTING -s {CLUSTER_IP} -j MASQUERADE --random-fully"
        ));
    });
    for node in &testbed.nodes {
        wait_for_even_shares(testbed, node, CLUSTER_IP);
    }
    // A restarting agent must not treat the VIP on kube-ipvs0 as an address conflict either.
    let owner = testbed.vip_owner();
    owner.sh("systemctl restart naru");
    // While the address moves back, no node answers for a moment.
    let is_answered_by_owner = format!("arping -b -c 1 -I eth1 {vip} | grep -i {}", owner.mac);
    (testbed.client).wait_for(
        "the address is back",
        CONVERGENCE_TIMEOUT,
        &is_answered_by_owner,
    );
    testbed.client.sh("ip neighbour flush dev eth1");
    wait_for_even_shares(testbed, &testbed.client, &vip);

    let replies = testbed.client.sh(&format!("arping -b -c 3 -I eth1 {vip}"));
    let has_replied = |node: &&Guest| replies.to_lowercase().contains(&node.mac);
    assert_eq!(
        testbed.nodes.iter().filter(has_replied).count(),
        1,
        "{replies}"
    );
    // Naru handles the client's connections before they reach IPVS, so the IPVS counters stay at
    // zero.
    on_each_node(testbed, |_, node| {
        node.sh("ipvsadm --zero");
    });
    assert_eq!(count_answers(&testbed.client, &vip), even_shares(testbed));
    for node in &testbed.nodes {
        let connections =
            format!("ipvsadm -L -n --stats -t {vip}:80 | awk '/^TCP/ {{ print $3 }}'");
        assert_eq!(node.sh(&connections), "0", "{}", node.machine.name);
    }
    Ok(())
}

/// Runs `configure` on all nodes in parallel, passing each node's number, starting at 1.
fn on_each_node(testbed: &VmTestbed, configure: impl Fn(usize, &Guest) + Sync) {
    thread::scope(|scope| {
        for (number, node) in (1..).zip(&testbed.nodes) {
            let configure = &configure;
            scope.spawn(move || configure(number, node));
        }
    });
}

/// Sets up `tunl0` and the routes that Calico's BIRD installs with `ipipMode: Always`.
fn create_ipip_tunnel(testbed: &VmTestbed, number: usize, node: &Guest) {
    node.sh("sysctl net.ipv4.ip_forward=1 && modprobe ipip && ip link set tunl0 mtu 1480 up");
    node.sh(&format!("ip address add 10.244.{number}.0/32 dev tunl0"));
    for (block, peer) in (1..).zip(testbed.layout.nodes()) {
        let route = match block == number {
            true => format!("blackhole 10.244.{block}.0/26"),
            false => format!("10.244.{block}.0/26 via {} dev tunl0 onlink", peer.address),
        };
        node.sh(&format!("ip route add {route} proto bird"));
    }
}

/// Starts an HTTP file server in a pod namespace behind a routed veth. `/name` returns the node's
/// name.
fn start_pod(number: usize, node: &Guest) {
    let address = format!("10.244.{number}.2");
    let commands = [
        "ip netns add pod".to_owned(),
        "ip link add cali0 address ee:ee:ee:ee:ee:ee mtu 1480 up \
         type veth peer name eth0 mtu 1480 netns pod"
            .to_owned(),
        "sysctl net.ipv4.conf.cali0.proxy_arp=1 net.ipv4.neigh.cali0.proxy_delay=0".to_owned(),
        "ip -n pod link set eth0 up".to_owned(),
        format!("ip -n pod address add {address}/32 dev eth0"),
        "ip -n pod route add 169.254.1.1 dev eth0".to_owned(),
        "ip -n pod route add default via 169.254.1.1".to_owned(),
        format!("ip route add {address} dev cali0"),
        "mkdir /srv/pod && hostname >/srv/pod/name".to_owned(),
        format!("head -c {DOWNLOAD_BYTES} /dev/zero >/srv/pod/large"),
        "systemd-run -p NetworkNamespacePath=/run/netns/pod busybox httpd -f -p 3000 -h /srv/pod"
            .to_owned(),
    ];
    node.sh(&commands.join(" && "));
}

/// Returns the manifest of a Service at [`POD_VIP`] and its EndpointSlice, as JSON that prints on
/// one line.
fn pod_service_manifest(testbed: &VmTestbed) -> serde_json::Value {
    let endpoints = (1..).zip(testbed.layout.nodes()).map(|(number, node)| {
        serde_json::json!({ "addresses": [format!("10.244.{number}.2")], "nodeName": node.name })
    });
    serde_json::json!({ "apiVersion": "v1", "kind": "List", "items": [{
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "pods" },
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerIP": POD_VIP,
            "ports": [{ "port": 80, "targetPort": 3000 }],
        },
    }, {
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": { "name": "pods", "labels": { "kubernetes.io/service-name": "pods" } },
        "addressType": "IPv4",
        "ports": [{ "name": "", "port": 3000 }],
        "endpoints": endpoints.collect::<Vec<_>>(),
    }] })
}

/// Sends six requests, and counts each distinct line of the responses and error messages.
fn count_answers(client: &Guest, url: &str) -> BTreeMap<String, usize> {
    let requests = format!("for _ in 1 2 3 4 5 6; do curl -sS --max-time 5 {url} 2>&1; done");
    let mut counts = BTreeMap::new();
    for line in client.run(&requests).1.lines() {
        *counts.entry(line.to_owned()).or_default() += 1;
    }
    counts
}

fn even_shares(testbed: &VmTestbed) -> BTreeMap<String, usize> {
    let names = testbed.layout.nodes().map(|node| node.name.clone());
    names.map(|name| (name, 2)).collect()
}

fn wait_for_even_shares(testbed: &VmTestbed, client: &Guest, url: &str) {
    let waited = retry_until_ok(CONVERGENCE_TIMEOUT, || match count_answers(client, url) {
        counts if counts == even_shares(testbed) => Ok(()),
        counts => Err(counts),
    });
    if let Err(counts) = waited {
        let statuses = testbed.nodes.iter().map(|node| node.run("naru status").1);
        let statuses: Vec<_> = statuses.collect();
        let client = &client.machine.name;
        panic!("{client} to {url}: {counts:?}\n{}", statuses.join("\n"));
    }
}
