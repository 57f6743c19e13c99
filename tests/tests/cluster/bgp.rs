//! Tests BGP advertisement as configured in `docs/bgp.md`, with the session password in a Secret.

use naru_lab::KubeCluster;
use naru_tests::Bird;

use crate::harness::{NODES, external_ip, get_field, kubectl, scale_deployment, wait_until};

const NAMESPACE: &str = "metallb-system";

const BGP_MANIFESTS: &str = "
apiVersion: v1
kind: Secret
metadata: {name: router, namespace: metallb-system}
type: kubernetes.io/basic-auth
stringData: {password: ferry}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [10.99.7.1-10.99.7.9], autoAssign: false}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: routed, namespace: metallb-system}
spec: {ipAddressPools: [routed]}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system}
spec: {myASN: 64512, peerASN: 64513, peerAddress: 192.168.56.1, passwordSecret: {name: router}, connectTime: 1s}
---
apiVersion: v1
kind: Service
metadata: {name: routed, annotations: {metallb.io/address-pool: routed}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
";

const BIRD_CONFIG: &str = "\
router id 192.168.56.1;
protocol device {}
protocol kernel { ipv4 { export all; }; merge paths on; }
template bgp node {
  local 192.168.56.1 as 64513;
  password \"ferry\";
  passive on;
  ipv4 { import all; export none; };
}
";

/// Runs the commands from `docs/bgp.md` that let Naru read the Secrets with BGP passwords.
pub fn grant_access_to_password_secrets(kube: &KubeCluster) {
    let page = include_str!("../../../docs/bgp.md").replace("\\\n", " ");
    let commands = page
        .lines()
        .filter_map(|line| line.strip_prefix("kubectl "));
    let commands: Vec<&str> = commands
        .filter(|command| command.contains("create role"))
        .collect();
    assert_eq!(commands.len(), 2, "{commands:?}");
    kubectl(kube, &format!("create namespace {NAMESPACE}"));
    for command in commands {
        kubectl(kube, command);
    }
}

/// Asserts that a BIRD router on the client learns a Service's VIP from every node, that the VIP is
/// reachable, and that Events and ServiceBGPStatus objects reflect the sessions.
pub fn assert_router_learns_vip(kube: &KubeCluster) {
    let nodes = kube.lab().topology().nodes.iter();
    let nodes = nodes.map(|node| {
        let (name, address) = (&node.name, node.address);
        format!("protocol bgp {name} from node {{ neighbor {address} as 64512; }}\n")
    });
    let bird = Bird::start(
        kube.lab(),
        &(BIRD_CONFIG.to_owned() + &nodes.collect::<String>()),
    );
    scale_deployment(kube, "web", 2);
    kube.apply_yaml(BGP_MANIFESTS).unwrap();
    wait_until("all nodes advertise the VIP", || {
        let routes = bird.run_birdc("show route");
        let has_route_from = |node: &&str| routes.contains(&format!("[{node} "));
        routes.contains("10.99.7.1/32") && NODES.iter().all(has_route_from)
    });
    let url = format!("http://{}/", external_ip(kube, "routed"));
    wait_until("a pod answers", || kube.lab().client().get(&url).is_ok());

    let events = |object: &str, reason: &str| {
        let selector = format!("--field-selector involvedObject.name={object},reason={reason}");
        kubectl(kube, &format!("get events -A {selector}"))
    };
    wait_until("every node has published its Events", || {
        let (services, routers) = (
            events("routed", "nodeAssigned"),
            events("router", "sessionUp"),
        );
        let has_events = |node: &&str| {
            services.contains(&format!("from node {node:?} with protocol \"bgp\""))
                && routers.contains(&format!("node {node:?} has a BGP session"))
        };
        NODES.iter().all(has_events)
    });
    let statuses = "servicebgpstatuses -n naru-system -l metallb.io/service-name=routed";
    let peers = get_field(kube, statuses, ".items[*].status.peers[*]");
    assert_eq!(peers, "router router router");

    drop(bird);
    wait_until("an Event reports that the sessions are down", || {
        events("router", "sessionDown").contains("has no BGP session with 192.168.56.1:179")
    });
    kubectl(kube, "delete service routed");
    wait_until("the ServiceBGPStatus objects list no peers", || {
        get_field(kube, statuses, ".items[*].status.peers[*]").is_empty()
    });
}
