//! Addresses by BGP, as `docs/bgp.md` sets it up, with the password in a Secret.

use naru_lab::Kube;
use naru_tests::Bird;

use crate::harness::{NODES, external_ip, field, kubectl, scale, wait};

const NAMESPACE: &str = "metallb-system";

const OBJECTS: &str = "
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

const BIRD: &str = "\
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

/// The commands of `docs/bgp.md` by which Naru may read passwords.
pub fn allow_passwords(kube: &Kube) {
    let page = include_str!("../../../docs/bgp.md").replace("\\\n", " ");
    let commands = page.lines().filter_map(|it| it.strip_prefix("kubectl "));
    let commands: Vec<&str> = commands.filter(|it| it.contains("create role")).collect();
    assert_eq!(commands.len(), 2, "{commands:?}");
    kubectl(kube, &format!("create namespace {NAMESPACE}"));
    for command in commands {
        kubectl(kube, command);
    }
}

/// The client's router learns the address of a Service from every node, and leads the client there.
pub fn learn(kube: &Kube) {
    let nodes = kube.lab().topology().nodes.iter();
    let nodes = nodes.map(|it| {
        let (name, address) = (&it.name, it.address);
        format!("protocol bgp {name} from node {{ neighbor {address} as 64512; }}\n")
    });
    let bird = Bird::start(kube.lab(), &(BIRD.to_owned() + &nodes.collect::<String>()));
    scale(kube, "web", 2);
    kube.apply(OBJECTS).unwrap();
    wait("all nodes tell the address", || {
        let routes = bird.says("show route");
        let from = |node: &&str| routes.contains(&format!("[{node} "));
        routes.contains("10.99.7.1/32") && NODES.iter().all(from)
    });
    let url = format!("http://{}/", external_ip(kube, "routed"));
    wait("a pod answers", || kube.lab().client().get(&url).is_ok());

    let events = |of: &str, reason: &str| {
        let selector = format!("--field-selector involvedObject.name={of},reason={reason}");
        kubectl(kube, &format!("get events -A {selector}"))
    };
    wait("events tell of every node", || {
        let (services, routers) = (
            events("routed", "nodeAssigned"),
            events("router", "sessionUp"),
        );
        let told = |node: &&str| {
            services.contains(&format!("from node {node:?} with protocol \"bgp\""))
                && routers.contains(&format!("node {node:?} has a BGP session"))
        };
        NODES.iter().all(told)
    });
    let of = "servicebgpstatuses -n naru-system -l metallb.io/service-name=routed";
    let peers = field(kube, of, ".items[*].status.peers[*]");
    assert_eq!(peers, "router router router");

    drop(bird);
    wait("events tell that the sessions are over", || {
        events("router", "sessionDown").contains("has no BGP session with 192.168.56.1:179")
    });
    kubectl(kube, "delete service routed");
    wait("nothing is told of it any more", || {
        field(kube, of, ".items[*].status.peers[*]").is_empty()
    });
}
