//! Tests migration from MetalLB to Naru and back, using the commands of docs/metallb.md and
//! MetalLB's real manifest, speaker and controller.

use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    path::PathBuf,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{
    ArpProber, BackgroundTask, IpFamilies, KubeCluster, KubeOptions, KubeProxyMode, Topology,
    UPLINK,
};
use naru_tests::start_page::find_code_block;
use serde_json::json;

use crate::deploy::{install_chart, run_helm, two_node_options};
use crate::harness::{
    NODES, default_options, get_field, kubectl, report_measurement, run_on_workstation,
    wait_for_external_ip, wait_for_rollout, wait_until,
};

const PAGE: &str = include_str!("../../../docs/metallb.md");

mod two_steps;

const POOLS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec: {addresses: [192.168.56.11-192.168.56.29, 192.168.56.255/32, 'fd00::c0a8:380b-fd00::c0a8:381d']}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
";
/// The addresses of the dual-stack Service. MetalLB and Naru both elect the announcing node by the
/// first address.
const DUAL_STACK_VIPS: [&str; 2] = ["192.168.56.20", "fd00::c0a8:3814"];

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_OUTAGE: Duration = Duration::from_secs(1);

fn create_service(kube: &KubeCluster, name: &str, annotations: &str, spec: &str) {
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, annotations: {{{annotations}}}}}\n\
         spec: {{type: LoadBalancer, ports: [{{port: 80, targetPort: 3000}}], {spec}}}\n"
    );
    kube.apply_yaml(&service).unwrap();
}

fn nodes_in_election_order(ip: IpAddr) -> Vec<String> {
    let ranking = lb_group::election::rank_nodes_by_hash(ip, NODES.map(String::from));
    ranking.map(|(node, _)| node).collect()
}

/// Applies MetalLB's manifest and waits for the rollout. No speaker runs on `excluded_node`, as if
/// that node were tainted, so MetalLB and Naru elect different nodes for some addresses.
fn start_metallb(kube: &KubeCluster, excluded_node: &str) {
    let dir = std::env::var_os("NARU_METALLB").map(PathBuf::from);
    let dir = dir.expect("NARU_METALLB names no directory: `cargo xtask test cluster`");
    let commands = find_code_block(PAGE, "metallb-native.yaml");
    let (apply, wait_for_speakers) = commands.split_once('\n').unwrap();
    run_on_workstation(kube, &format!("cd {}\n{apply}", dir.display()));
    let not_on_excluded_node =
        json!({ "key": "kubernetes.io/hostname", "operator": "NotIn", "values": [excluded_node] });
    let patch = json!({ "spec": { "template": { "spec": { "affinity": { "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{ "matchExpressions": [not_on_excluded_node] }],
        },
    } } } } } });
    kubectl(
        kube,
        &format!("-n metallb-system patch daemonset speaker -p {patch}"),
    );
    kubectl(
        kube,
        "-n metallb-system rollout status deployment/controller --timeout=300s",
    );
    run_on_workstation(kube, &format!("timeout 300 {wait_for_speakers}"));
}

fn stop_metallb(kube: &KubeCluster) {
    run_on_workstation(
        kube,
        find_code_block(PAGE, "validatingwebhookconfiguration"),
    );
    wait_until("MetalLB's pods are gone", || {
        kubectl(kube, "-n metallb-system get pods -o name")
            .trim()
            .is_empty()
    });
}

/// Measures outages of VIPs. Sends ARP requests for each VIP as a new client would, and opens TCP
/// connections as a client with a warm neighbour cache would.
struct OutageMonitor {
    started_at: Instant,
    arpings: Vec<(IpAddr, ArpProber)>,
    /// For each VIP, the times since the start at which a TCP connection succeeded.
    connections: Vec<(IpAddr, BackgroundTask<Vec<Duration>>)>,
}

impl OutageMonitor {
    fn start(kube: &KubeCluster, addresses: &[IpAddr]) -> Self {
        let began = Instant::now();
        let (mut arpings, mut connections) = (Vec::new(), Vec::new());
        for &ip in addresses {
            if let IpAddr::V4(v4) = ip {
                arpings.push((
                    ip,
                    ArpProber::start(kube.lab(), "client", v4, PROBE_INTERVAL, began).unwrap(),
                ));
            }
            let connect =
                BackgroundTask::spawn(kube.lab().netns("client"), Vec::new(), move |times| {
                    while !times.is_stop_requested() {
                        if TcpStream::connect_timeout(&SocketAddr::new(ip, 80), 4 * PROBE_INTERVAL)
                            .is_ok()
                        {
                            times.lock_results().push(began.elapsed());
                        }
                        sleep(PROBE_INTERVAL);
                    }
                    Ok(())
                });
            connections.push((ip, connect));
        }
        Self {
            started_at: began,
            arpings,
            connections,
        }
    }

    /// Stops probing and reports the longest gaps. Returns a description of the longest ARP gap and
    /// the longest TCP gap, each only if it exceeds one second.
    #[must_use]
    fn stop_and_report(self, step: &str) -> Vec<String> {
        let end = self.started_at.elapsed();
        let longest_gap = |mut times: Vec<Duration>| {
            times.extend([Duration::ZERO, end]);
            times.sort();
            times
                .windows(2)
                .map(|pair| pair[1] - pair[0])
                .max()
                .unwrap()
        };
        let arp = self.arpings.into_iter().map(|(ip, arping)| {
            let probes = arping.stop().unwrap().0.into_iter();
            (
                longest_gap(
                    probes
                        .flat_map(|probe| probe.replies.into_values())
                        .collect(),
                ),
                ip,
            )
        });
        let arp = arp.max().unwrap();
        let tcp = self.connections.into_iter();
        let tcp = tcp
            .map(|(ip, times)| (longest_gap(times.stop().unwrap()), ip))
            .max()
            .unwrap();
        report_measurement(&format!(
            "{step}: at most {} ms between ARP replies, {} ms between new connections",
            arp.0.as_millis(),
            tcp.0.as_millis()
        ));
        [("ARP reply", arp), ("connection", tcp)]
            .into_iter()
            .filter(|(_, (gap, _))| *gap > MAX_OUTAGE)
            .map(|(probe_kind, (gap, ip))| format!("{step}: no {probe_kind} from {ip} for {gap:?}"))
            .collect()
    }
}

/// Returns a table of the Services and their load balancer addresses, without the Service labelled
/// `contested`.
fn list_assigned_addresses(kube: &KubeCluster) -> String {
    let columns = "NAME:.metadata.name,ADDRESSES:.status.loadBalancer.ingress[*].ip";
    kubectl(
        kube,
        &format!("get services -l !contested -o custom-columns={columns}"),
    )
}

/// Asserts that MetalLB and Naru stop updating the objects that both of them write.
fn assert_writes_converge(kube: &KubeCluster) {
    let versions = || {
        let columns = "NAME:.metadata.name,VERSION:.metadata.resourceVersion";
        let kinds = "services,ipaddresspools,servicel2statuses";
        kubectl(kube, &format!("get {kinds} -A -o custom-columns={columns}"))
    };
    // Naru's controller reconciles at least every five seconds.
    wait_until("no object is written for 12 s", || {
        let before = versions();
        sleep(Duration::from_secs(12));
        let after = versions();
        for line in after.lines().filter(|line| !before.contains(line)) {
            println!("written: {line}");
        }
        after == before
    });
}

fn is_announced_by(kube: &KubeCluster, node: &str, ip: IpAddr) -> bool {
    let status = kube.agent(node).unwrap().run_cli_json(&["status"]).unwrap();
    let mut announced = status["announced"].as_array().unwrap().iter();
    announced.any(|entry| entry["vip"] == ip.to_string())
}

fn client_resolves_vip_to_node(kube: &KubeCluster, ip: IpAddr, node: &str) -> bool {
    let mac = kube.lab().netns(node).mac_address(UPLINK).unwrap();
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let neighbour = kube
        .lab()
        .netns("client")
        .run_shell(&format!("ip neigh show {ip}"));
    neighbour.unwrap().contains(&mac)
}

#[test]
fn migration_from_metallb_and_back_keeps_addresses_with_outages_under_a_second() {
    let kube = KubeCluster::start(KubeOptions {
        topology: Topology::three_nodes_no_pods().with_ip_families(IpFamilies::DualStack),
        kube_proxy: KubeProxyMode::Iptables,
        installs_naru: false,
        ..default_options()
    })
    .unwrap();
    let dual_stack = DUAL_STACK_VIPS.map(|ip| ip.parse::<IpAddr>().unwrap());
    let elected = nodes_in_election_order(dual_stack[0]).remove(0);
    start_metallb(&kube, &elected);
    wait_until("MetalLB's webhook answers", || {
        kube.apply_yaml(POOLS).is_ok()
    });
    kubectl(
        &kube,
        "create deployment web --image=nest-server --replicas=3 --port=3000",
    );
    wait_for_rollout(&kube, "web");

    let web = "selector: {app: web}";
    let mut addresses = dual_stack.to_vec();
    // MetalLB puts IPv4 first in the status, and Naru would put the first family first.
    let request = format!(
        "metallb.io/loadBalancerIPs: '{}'",
        DUAL_STACK_VIPS.join(",")
    );
    let families = "ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv6, IPv4]";
    create_service(&kube, "dual-stack", &request, &format!("{web}, {families}"));
    for (name, policy) in [("one", "Cluster"), ("two", "Cluster"), ("local", "Local")] {
        create_service(
            &kube,
            name,
            "",
            &format!("{web}, externalTrafficPolicy: {policy}"),
        );
        addresses.push(wait_for_external_ip(&kube, name).parse().unwrap());
    }
    let request_page = |ip: IpAddr| {
        let url = format!("http://{}/", SocketAddr::new(ip, 80));
        kube.lab().client().get(&url)
    };
    wait_until("MetalLB serves", || {
        addresses.iter().all(|ip| request_page(*ip).is_ok())
    });
    let before = list_assigned_addresses(&kube);
    let crd_generation = || {
        get_field(
            &kube,
            "crd ipaddresspools.metallb.io",
            ".metadata.generation",
        )
    };
    let generation = crd_generation();

    let monitor = OutageMonitor::start(&kube, &addresses);
    kube.install_naru().unwrap();
    kubectl(
        &kube,
        "-n naru-system rollout status deployment/naru-controller --timeout=100s",
    );
    // If the agent on the speaker's node starts first, it claims the address and later hands it
    // over.
    wait_until(
        "Naru waits for the speaker, or announces alongside the speaker",
        || {
            let status = kube
                .agent(&elected)
                .unwrap()
                .run_cli_json(&["status"])
                .unwrap();
            let warnings = status["warnings"].to_string();
            dual_stack.iter().all(|&ip| {
                warnings.contains(&format!("{ip} is not announced: node"))
                    || is_announced_by(&kube, &elected, ip)
            })
        },
    );
    assert_writes_converge(&kube);
    assert_eq!(list_assigned_addresses(&kube), before);
    assert_eq!(crd_generation(), generation);
    let mut outages = monitor.stop_and_report("installing Naru beside MetalLB");

    // Both controllers race to allocate for new Services. They disagree permanently about the
    // broadcast address.
    let new_services = ["d", "c", "b", "a"];
    for name in new_services {
        create_service(&kube, name, "", web);
    }
    create_service(
        &kube,
        "contested",
        "metallb.io/loadBalancerIPs: 192.168.56.255",
        "",
    );
    kubectl(&kube, "label service contested contested=true");
    assert_writes_converge(&kube);
    for name in new_services {
        let ip = wait_for_external_ip(&kube, name).parse().unwrap();
        assert!(
            !addresses.contains(&ip),
            "{}",
            list_assigned_addresses(&kube)
        );
        wait_until("the new Service is served", || request_page(ip).is_ok());
        addresses.push(ip);
    }
    let before = list_assigned_addresses(&kube);

    let monitor = OutageMonitor::start(&kube, &addresses);
    stop_metallb(&kube);
    for ip in dual_stack {
        wait_until(
            "Naru announces, and the client's neighbour entry is updated",
            || {
                is_announced_by(&kube, &elected, ip)
                    && client_resolves_vip_to_node(&kube, ip, &elected)
            },
        );
    }
    sleep(Duration::from_secs(6));
    outages.extend(monitor.stop_and_report("stopping MetalLB"));
    assert_eq!(list_assigned_addresses(&kube), before);

    let monitor = OutageMonitor::start(&kube, &addresses);
    start_metallb(&kube, &elected);
    assert_writes_converge(&kube);
    assert_eq!(list_assigned_addresses(&kube), before);
    outages.extend(monitor.stop_and_report("starting MetalLB beside Naru"));

    let monitor = OutageMonitor::start(&kube, &addresses);
    kubectl(
        &kube,
        &format!("delete -k {}", kube.lab().dir().join("naru").display()),
    );
    // Wait longer than the BPF program of a stopped agent keeps answering ARP.
    sleep(Duration::from_secs(12));
    outages.extend(monitor.stop_and_report("removing Naru"));
    assert_eq!(list_assigned_addresses(&kube), before);
    kube.lab()
        .netns("client")
        .run_ip_batch("neigh flush all")
        .unwrap();
    for &ip in &addresses {
        request_page(ip).unwrap_or_else(|error| panic!("MetalLB does not serve {ip}: {error}"));
    }
    assert!(outages.is_empty(), "{outages:#?}");
}

#[test]
fn a_cluster_that_began_with_the_chart_moves_to_metallb_and_gets_the_chart_again() {
    let kube = KubeCluster::start(KubeOptions {
        kube_proxy: KubeProxyMode::Iptables,
        installs_naru: false,
        ..two_node_options()
    })
    .unwrap();
    install_chart(
        &kube,
        &[
            "--create-namespace",
            "--set=addresses={192.168.56.11-192.168.56.29}",
        ],
    );
    kubectl(
        &kube,
        "create deployment web --image=nest-server --port=3000",
    );
    // A new allocation would give `web` the address of the deleted Service.
    for name in ["deleted", "web"] {
        create_service(
            &kube,
            name,
            "naru.dev/mode: announce",
            "selector: {app: web}",
        );
        wait_for_external_ip(&kube, name);
    }
    kubectl(&kube, "delete service deleted");
    let before = list_assigned_addresses(&kube);
    let url = format!("http://{}/", wait_for_external_ip(&kube, "web"));
    let wait_until_served = |by: &str| {
        kube.lab()
            .netns("client")
            .run_ip_batch("neigh flush all")
            .unwrap();
        wait_until(&format!("{by} serves"), || {
            kube.lab().client().get(&url).is_ok()
        });
        assert_eq!(list_assigned_addresses(&kube), before, "{by}");
    };
    wait_until_served("Naru");

    let move_pools = find_code_block(PAGE, "own-pools.yaml");
    run_on_workstation(
        &kube,
        &format!("cd {}\n{move_pools}", kube.lab().dir().display()),
    );
    start_metallb(&kube, "none");
    run_helm(&kube, &["uninstall", "naru"]).unwrap();
    wait_until("Naru's pods are gone", || {
        kubectl(&kube, "-n naru-system get pods -o name")
            .trim()
            .is_empty()
    });
    wait_until_served("MetalLB");

    install_chart(&kube, &[]);
    kubectl(
        &kube,
        "-n naru-system rollout status deployment/naru-controller --timeout=200s",
    );
    stop_metallb(&kube);
    wait_until_served("Naru again");
}
