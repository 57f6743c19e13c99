//! Tests that no connection breaks on the way from MetalLB to announcing, to forwarding, and back, in layer 2
//! and with BGP.

use std::{
    net::{IpAddr, SocketAddr},
    thread::sleep,
    time::Duration,
};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, LongLivedConnections};
use naru_tests::{Bird, start_page::find_code_block};

use super::{
    PAGE, create_service, is_announced_by, nodes_in_election_order, start_metallb, stop_metallb,
};
use crate::harness::{
    NODES, assert_no_request_failed, default_options, kubectl, run_on_workstation,
    start_cluster_without_naru, start_load, wait_for_rollout, wait_until,
};

/// Two addresses in layer 2, and one that BGP advertises.
const VIPS: [&str; 3] = ["192.168.56.20", "192.168.56.21", "10.99.7.1"];

const CONFIGURATION: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: lan, namespace: metallb-system}, spec: {addresses: [192.168.56.20/30]}}
---
{apiVersion: metallb.io/v1beta1, kind: L2Advertisement, metadata: {name: lan, namespace: metallb-system}, spec: {ipAddressPools: [lan]}}
---
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: routed, namespace: metallb-system}, spec: {addresses: [10.99.7.0/30]}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: routed, namespace: metallb-system}, spec: {ipAddressPools: [routed]}}
---
{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: router, namespace: metallb-system}, spec: {myASN: 64512, peerASN: 64513, peerAddress: 192.168.56.1}}
";

/// Starts BIRD on the client, which then spreads its connections over the nodes by their ports.
fn start_router(kube: &KubeCluster) -> Bird<'_> {
    let client = kube.lab().netns("client");
    client
        .set_sysctls(&[("ipv4/fib_multipath_hash_policy", "1")])
        .unwrap();
    let sessions = kube.lab().topology().nodes.iter().map(|node| {
        format!(
            "protocol bgp {} {{ local 192.168.56.1 as 64513; neighbor {} as 64512; passive on; ipv4 {{ import all; export none; }}; }}\n",
            node.name, node.address
        )
    });
    let start = "router id 192.168.56.1; protocol device {} protocol kernel { ipv4 { export all; }; merge paths on; }\n";
    Bird::start(
        kube.lab(),
        &(start.to_owned() + &sessions.collect::<String>()),
    )
}

/// The connections that each step has opened, and that must stay open.
struct HeldConnections<'a> {
    kube: &'a KubeCluster,
    by_step: Vec<(String, LongLivedConnections)>,
}

impl HeldConnections<'_> {
    /// Asserts that all earlier connections have survived `step`, and opens more.
    fn check_and_add(&mut self, step: &str) {
        // A connection that has lost its way is reset or stalls within this time.
        sleep(Duration::from_secs(3));
        for (origin, connections) in &self.by_step {
            wait_until(&format!("{step}: data arrives on {origin}"), || {
                connections.snapshot().iter().all(|connection| {
                    assert!(
                        connection.close_reason.is_none(),
                        "{step} has broken a connection to {origin}: {connection:?}\n{}",
                        describe_agents(self.kube)
                    );
                    connection.is_alive(Duration::from_secs(1))
                })
            });
        }
        for vip in VIPS {
            let opened = LongLivedConnections::open(
                self.kube.lab().netns("client"),
                SocketAddr::new(vip.parse().unwrap(), 80),
                12,
            );
            self.by_step
                .push((format!("{vip} after {step}"), opened.unwrap()));
        }
    }
}

/// Returns the logs and the status of the agents, which are gone with the cluster when the test ends.
fn describe_agents(kube: &KubeCluster) -> String {
    let logs = "logs -n naru-system ds/naru-agent --all-pods --tail=-1";
    // A panic here would hide the failure that is being reported.
    let statuses = NODES.map(|node| Ok(kube.agent(node)?.run_cli_json(&["status"])?.to_string()));
    let outputs = [kube.kubectl(logs)].into_iter().chain(statuses);
    outputs
        .map(|output| output.unwrap_or_else(|error| error.to_string()) + "\n")
        .collect()
}

fn query_agent(kube: &KubeCluster, node: &str, command: &str) -> String {
    kube.agent(node)
        .unwrap()
        .run_cli_json(&[command])
        .unwrap()
        .to_string()
}

fn set_mode_of_all_services(kube: &KubeCluster, mode: &str) {
    let annotate = find_code_block(PAGE, "service web").replace("web", "--all");
    run_on_workstation(kube, &annotate.replace("dsr", mode));
    wait_until("all agents have the mode", || {
        NODES.iter().all(|node| {
            query_agent(kube, node, "backends").contains("announce") == (mode == "announce")
        })
    });
}

#[test]
fn no_connection_breaks_when_naru_first_announces_and_then_forwards() {
    let kube = &start_cluster_without_naru(KubeOptions {
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    });
    let router = start_router(kube);
    // Naru elects a node without a speaker for the first address, so that one moves.
    let first_vip: IpAddr = VIPS[0].parse().unwrap();
    let without_speaker = nodes_in_election_order(first_vip).remove(0);
    start_metallb(kube, &without_speaker);
    wait_until("MetalLB's webhook answers", || {
        kube.apply_yaml(CONFIGURATION).is_ok()
    });
    kubectl(
        kube,
        "create deployment web --image=nest-server --replicas=3 --port=3000",
    );
    // Without a request, a pod gets no CPU time for seconds while the agents of all nodes load programs on the
    // lab's few cores.
    kubectl(kube, "set resources deployment web --requests=cpu=200m");
    wait_for_rollout(kube, "web");
    wait_until("the first pods are gone", || {
        kubectl(kube, "get pods -o name").lines().count() == 3
    });
    for (number, vip) in VIPS.iter().enumerate() {
        create_service(
            kube,
            &format!("web{number}"),
            &format!("metallb.io/loadBalancerIPs: {vip}"),
            "selector: {app: web}",
        );
    }
    // A SYN that precedes kube-proxy's rule leaves a conntrack entry without DNAT, which swallows each later
    // connection from the same port.
    wait_until("kube-proxy has its rules", || {
        NODES.iter().all(|node| {
            let rules = kube.lab().netns(node).run_shell("iptables-save -t nat");
            let rules = rules.unwrap();
            VIPS.iter().all(|vip| rules.contains(vip))
        })
    });
    let urls = VIPS.map(|vip| format!("http://{vip}/"));
    let count_routes = || router.run_birdc("show route").matches("unicast").count();
    wait_until("MetalLB serves", || {
        count_routes() == 2 && urls.iter().all(|url| kube.lab().client().get(url).is_ok())
    });
    let mut held = HeldConnections {
        kube,
        by_step: Vec::new(),
    };
    held.check_and_add("MetalLB's start");

    let loads = urls.each_ref().map(|url| start_load(kube, url));
    // A new next hop moves connections between all nodes, so it has to wait until all agents run.
    router.run_birdc(&format!("disable {without_speaker}"));
    let list_metallb = "get -n metallb-system daemonsets,deployments,ipaddresspools,bgppeers \
        -o custom-columns=NAME:.metadata.name,GENERATION:.metadata.generation";
    let metallb = kubectl(kube, list_metallb);
    let output = run_on_workstation(kube, find_code_block(PAGE, "cargo xtask install"));
    assert!(
        output.contains("MetalLB still runs") && output.contains("routed"),
        "{output}"
    );
    assert!(query_agent(kube, NODES[0], "backends").contains("announce"));
    assert_eq!(kubectl(kube, list_metallb), metallb);
    assert_eq!(
        kubectl(kube, "get -n naru-system ipaddresspools -o name"),
        ""
    );
    held.check_and_add("Naru's installation");
    router.run_birdc(&format!("enable {without_speaker}"));
    wait_until("the third node has a session", || count_routes() == 3);
    held.check_and_add("the third next hop");

    let commands = find_code_block(PAGE, "speaker=on").trim_end();
    let (preparation, stop_speaker) = commands.rsplit_once('\n').unwrap();
    run_on_workstation(kube, preparation);
    for node in NODES {
        run_on_workstation(kube, &stop_speaker.replace("nuc01", node));
        wait_until("Naru has the node's session", || {
            query_agent(kube, node, "bgp").contains(r#""established":true"#)
        });
        held.check_and_add(&format!("the end of the speaker on {node}"));
    }
    stop_metallb(kube);
    wait_until("the address has moved", || {
        is_announced_by(kube, &without_speaker, first_vip)
    });
    held.check_and_add("MetalLB's removal");

    for mode in ["dsr", "announce"] {
        set_mode_of_all_services(kube, mode);
        held.check_and_add(&format!("mode {mode}"));
        for node in NODES {
            let status = query_agent(kube, node, "status");
            assert!(
                !status.contains("filter-bypassed") && !status.contains("no-service-proxy"),
                "{status}"
            );
        }
    }
    held.check_and_add("the last step");
    for (vip, load) in VIPS.iter().zip(loads) {
        assert_no_request_failed(kube, &format!("metallb-in-two-steps-{vip}"), load);
    }
}
