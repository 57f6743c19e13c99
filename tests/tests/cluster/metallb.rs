//! The move from MetalLB to Naru and back, by the commands of docs/metallb.md, with MetalLB's own
//! manifest, speaker and controller.

use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    path::PathBuf,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{Arping, Background, IpFamilies, Kube, KubeOptions, KubeProxy, Topology, UPLINK};
use serde_json::json;

use crate::harness::{NODES, field, figure, given, kubectl, options, rolled_out, wait};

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
/// The address of the dual-stack Service by which both elect its node.
const DUAL_STACK: [&str; 2] = ["192.168.56.20", "fd00::c0a8:3814"];

const PERIOD: Duration = Duration::from_millis(50);
const LONGEST_SILENCE: Duration = Duration::from_secs(1);

fn create_service(kube: &Kube, name: &str, annotations: &str, spec: &str) {
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, annotations: {{{annotations}}}}}\n\
         spec: {{type: LoadBalancer, ports: [{{port: 80, targetPort: 3000}}], {spec}}}\n"
    );
    kube.apply(&service).unwrap();
}

fn ranking(ip: IpAddr) -> Vec<String> {
    let ranking = naru::election::ranking(ip, NODES.map(String::from));
    ranking.map(|(node, _)| node).collect()
}

/// Applies MetalLB's manifest, and waits until it runs. No speaker runs on the node `without`, as on a
/// node with a taint, so MetalLB and Naru elect different nodes for some addresses.
fn start_metallb(kube: &Kube, without: &str) {
    let dir = std::env::var_os("NARU_METALLB").map(PathBuf::from);
    let dir = dir.expect("NARU_METALLB names no directory: `cargo xtask test cluster`");
    kubectl(
        kube,
        &format!("apply -f {}", dir.join("metallb-native.yaml").display()),
    );
    let elsewhere =
        json!({ "key": "kubernetes.io/hostname", "operator": "NotIn", "values": [without] });
    let patch = json!({ "spec": { "template": { "spec": { "affinity": { "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{ "matchExpressions": [elsewhere] }],
        },
    } } } } } });
    kubectl(
        kube,
        &format!("-n metallb-system patch daemonset speaker -p {patch}"),
    );
    for program in ["deployment/controller", "daemonset/speaker"] {
        kubectl(
            kube,
            &format!("-n metallb-system rollout status {program} --timeout=300s"),
        );
    }
}

fn stop_metallb(kube: &Kube) {
    kubectl(
        kube,
        "delete validatingwebhookconfiguration metallb-webhook-configuration",
    );
    kubectl(
        kube,
        "-n metallb-system delete deployment/controller daemonset/speaker",
    );
    wait("MetalLB's pods are gone", || {
        kubectl(kube, "-n metallb-system get pods -o name")
            .trim()
            .is_empty()
    });
}

/// Asks for each address by ARP, as a new client does, and connects to it with a warm cache.
struct Observer {
    began: Instant,
    arpings: Vec<(IpAddr, Arping)>,
    /// The times at which a connection was established.
    connections: Vec<(IpAddr, Background<Vec<Duration>>)>,
}

impl Observer {
    fn start(kube: &Kube, addresses: &[IpAddr]) -> Self {
        let began = Instant::now();
        let (mut arpings, mut connections) = (Vec::new(), Vec::new());
        for &ip in addresses {
            if let IpAddr::V4(v4) = ip {
                arpings.push((
                    ip,
                    Arping::start(kube.lab(), "client", v4, PERIOD, began).unwrap(),
                ));
            }
            let connect = Background::run(kube.lab().node("client"), Vec::new(), move |times| {
                while !times.is_stopped() {
                    if TcpStream::connect_timeout(&SocketAddr::new(ip, 80), 4 * PERIOD).is_ok() {
                        times.lock().push(began.elapsed());
                    }
                    sleep(PERIOD);
                }
                Ok(())
            });
            connections.push((ip, connect));
        }
        Self {
            began,
            arpings,
            connections,
        }
    }

    /// Describes the silences that were longer than a second.
    #[must_use]
    fn finish(self, step: &str) -> Vec<String> {
        let end = self.began.elapsed();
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
        figure(&format!(
            "{step}: at most {} ms between ARP replies, {} ms between new connections",
            arp.0.as_millis(),
            tcp.0.as_millis()
        ));
        [("ARP reply", arp), ("connection", tcp)]
            .into_iter()
            .filter(|(_, (gap, _))| *gap > LONGEST_SILENCE)
            .map(|(what, (gap, ip))| format!("{step}: no {what} from {ip} for {gap:?}"))
            .collect()
    }
}

/// Lists each Service with the addresses in its status.
fn assigned(kube: &Kube) -> String {
    let columns = "NAME:.metadata.name,ADDRESSES:.status.loadBalancer.ingress[*].ip";
    kubectl(
        kube,
        &format!("get services -l !contested -o custom-columns={columns}"),
    )
}

/// Asserts that the objects which both programs write come to rest.
fn assert_no_fight(kube: &Kube) {
    let versions = || {
        let columns = "NAME:.metadata.name,VERSION:.metadata.resourceVersion";
        let kinds = "services,ipaddresspools,servicel2statuses";
        kubectl(kube, &format!("get {kinds} -A -o custom-columns={columns}"))
    };
    // Naru's controller looks at the cluster at least every five seconds.
    wait("no object is written for 12 s", || {
        let before = versions();
        sleep(Duration::from_secs(12));
        let after = versions();
        for line in after.lines().filter(|line| !before.contains(line)) {
            println!("written: {line}");
        }
        after == before
    });
}

fn announces(kube: &Kube, node: &str, ip: IpAddr) -> bool {
    let status = kube.agent(node).unwrap().json(&["status"]).unwrap();
    let mut announced = status["announced"].as_array().unwrap().iter();
    announced.any(|entry| entry["vip"] == ip.to_string())
}

fn client_uses(kube: &Kube, ip: IpAddr, node: &str) -> bool {
    let mac = kube.lab().node(node).mac(UPLINK).unwrap();
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let neighbour = kube.lab().node("client").sh(&format!("ip neigh show {ip}"));
    neighbour.unwrap().contains(&mac)
}

#[test]
fn no_address_is_silent_or_lost_on_the_way_from_metallb_and_back() {
    let kube = Kube::start(KubeOptions {
        topology: Topology::nuc_without_pods().with_ip_families(IpFamilies::DualStack),
        kube_proxy: KubeProxy::Iptables,
        installs_naru: false,
        ..options()
    })
    .unwrap();
    let dual_stack = DUAL_STACK.map(|ip| ip.parse::<IpAddr>().unwrap());
    let elected = ranking(dual_stack[0]).remove(0);
    start_metallb(&kube, &elected);
    wait("MetalLB's webhook answers", || kube.apply(POOLS).is_ok());
    kubectl(
        &kube,
        "create deployment web --image=nest-server --replicas=3 --port=3000",
    );
    rolled_out(&kube, "web");

    let web = "selector: {app: web}";
    let mut addresses = dual_stack.to_vec();
    // MetalLB puts IPv4 first in the status, and Naru would put the first family first.
    let request = format!("metallb.io/loadBalancerIPs: '{}'", DUAL_STACK.join(","));
    let families = "ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv6, IPv4]";
    create_service(&kube, "dual-stack", &request, &format!("{web}, {families}"));
    for (name, policy) in [("one", "Cluster"), ("two", "Cluster"), ("local", "Local")] {
        create_service(
            &kube,
            name,
            "",
            &format!("{web}, externalTrafficPolicy: {policy}"),
        );
        addresses.push(given(&kube, name).parse().unwrap());
    }
    let is_served = |ip: IpAddr| {
        let url = format!("http://{}/", SocketAddr::new(ip, 80));
        kube.lab().client().get(&url).is_ok()
    };
    wait("MetalLB serves", || {
        addresses.iter().all(|ip| is_served(*ip))
    });
    let before = assigned(&kube);
    let definition = || {
        field(
            &kube,
            "crd ipaddresspools.metallb.io",
            ".metadata.generation",
        )
    };
    let generation = definition();

    let observer = Observer::start(&kube, &addresses);
    kube.deploy().unwrap();
    kubectl(
        &kube,
        "-n naru-system rollout status deployment/naru-controller --timeout=100s",
    );
    // If an agent on the speaker's node starts first, it claims the address and hands it over.
    wait("Naru waits for the speaker, or announces beside it", || {
        let status = kube.agent(&elected).unwrap().json(&["status"]).unwrap();
        let warnings = status["warnings"].to_string();
        dual_stack.iter().all(|&ip| {
            warnings.contains(&format!("{ip} is not announced: node"))
                || announces(&kube, &elected, ip)
        })
    });
    assert_no_fight(&kube);
    assert_eq!(assigned(&kube), before);
    assert_eq!(definition(), generation);
    let mut silences = observer.finish("installing Naru beside MetalLB");

    // Both controllers race for new Services. They disagree for good about the broadcast address.
    let new = ["d", "c", "b", "a"];
    for name in new {
        create_service(&kube, name, "", web);
    }
    create_service(
        &kube,
        "contested",
        "metallb.io/loadBalancerIPs: 192.168.56.255",
        "",
    );
    kubectl(&kube, "label service contested contested=true");
    assert_no_fight(&kube);
    for name in new {
        let ip = given(&kube, name).parse().unwrap();
        assert!(!addresses.contains(&ip), "{}", assigned(&kube));
        wait("the new Service is served", || is_served(ip));
        addresses.push(ip);
    }
    let before = assigned(&kube);

    let observer = Observer::start(&kube, &addresses);
    stop_metallb(&kube);
    for ip in dual_stack {
        wait("Naru announces, and the client follows", || {
            announces(&kube, &elected, ip) && client_uses(&kube, ip, &elected)
        });
    }
    sleep(Duration::from_secs(6));
    silences.extend(observer.finish("stopping MetalLB"));
    assert_eq!(assigned(&kube), before);

    let observer = Observer::start(&kube, &addresses);
    start_metallb(&kube, &elected);
    assert_no_fight(&kube);
    assert_eq!(assigned(&kube), before);
    silences.extend(observer.finish("starting MetalLB beside Naru"));

    let observer = Observer::start(&kube, &addresses);
    kubectl(
        &kube,
        &format!("delete -k {}", kube.lab().dir().join("naru").display()),
    );
    // Longer than a stopped agent's program would go on answering ARP.
    sleep(Duration::from_secs(12));
    silences.extend(observer.finish("removing Naru"));
    assert_eq!(assigned(&kube), before);
    kube.lab().node("client").ip("neigh flush all").unwrap();
    assert!(addresses.iter().all(|ip| is_served(*ip)));
    assert!(silences.is_empty(), "{silences:#?}");
}
