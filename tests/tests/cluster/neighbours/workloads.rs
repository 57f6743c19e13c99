//! The pods, Services, NetworkPolicies and clients of the connectivity matrix.

use std::net::{Ipv4Addr, SocketAddr};

use naru_lab::{KubeCluster, UPLINK};
use serde_json::{Value, json};

use crate::harness::{NODES, kubectl};

/// The name of the client machine that reaches the nodes only through their default router.
pub const ROUTED_CLIENT: &str = "routed";
pub const ROUTED_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 2);
const TARGET_PORT: u16 = 8080;

/// A DaemonSet of the lab's web server, with one pod on each of `nodes`. Each pod answers with
/// `NAME@NODE`.
pub struct App {
    pub name: &'static str,
    pub nodes: &'static [&'static str],
    host_network: bool,
}

pub const WEB: App = App::on_nodes("web", &NODES);
pub const SOLO: App = App::on_nodes("solo", &["nuc02"]);
pub const CLIENT: App = App::on_nodes("client", &["nuc01"]);
/// The app whose NetworkPolicy allows only [`CLIENT`] and [`ROUTED_ADDRESS`].
pub const GUARDED: App = App::on_nodes("guarded", &["nuc03"]);
const HOST: App = App {
    host_network: true,
    ..App::on_nodes("host", &["nuc02", "nuc03"])
};
const APPS: [App; 5] = [WEB, SOLO, CLIENT, GUARDED, HOST];

/// The forwarding mode of a Service for traffic from outside the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    Cluster,
    Local,
    Dsr,
}

/// A LoadBalancer Service with TCP and UDP port 80. `number` is the last octet of its IP addresses
/// and the offset of its node port.
pub struct Service {
    pub name: &'static str,
    number: u8,
    pub app: App,
    pub forwarding: Forwarding,
}

pub const SERVICES: [Service; 6] = [
    Service::new("web", 11, WEB, Forwarding::Cluster),
    Service::new("solo", 12, SOLO, Forwarding::Cluster),
    Service::new("solo-local", 13, SOLO, Forwarding::Local),
    Service::new("web-dsr", 14, WEB, Forwarding::Dsr),
    Service::new("host", 15, HOST, Forwarding::Cluster),
    Service::new("host-dsr", 16, HOST, Forwarding::Dsr),
];
pub const GUARDED_CLUSTER: Service = Service::new("guarded", 17, GUARDED, Forwarding::Cluster);
pub const GUARDED_LOCAL: Service = Service::new("guarded-local", 18, GUARDED, Forwarding::Local);

impl App {
    const fn on_nodes(name: &'static str, nodes: &'static [&'static str]) -> Self {
        Self {
            name,
            nodes,
            host_network: false,
        }
    }

    fn daemon_set(&self) -> Value {
        let name = self.name;
        let from_field = |name, path| json!({ "name": name, "valueFrom": { "fieldRef": { "fieldPath": path } } });
        let on_nodes =
            json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": self.nodes });
        json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": { "name": name, "namespace": "default" },
            "spec": {
                "selector": { "matchLabels": { "app": name } },
                "template": {
                    "metadata": { "labels": { "app": name } },
                    "spec": {
                        "hostNetwork": self.host_network,
                        "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": {
                            "nodeSelectorTerms": [{ "matchExpressions": [on_nodes] }],
                        } } },
                        "containers": [{
                            "name": name,
                            "image": "web:1",
                            "command": [
                                "naru-lab", "pod",
                                format!("--name={name}@$(NODE)"),
                                format!("--listen=$(IP):{TARGET_PORT}"),
                            ],
                            "env": [from_field("NODE", "spec.nodeName"), from_field("IP", "status.podIP")],
                        }],
                    },
                },
            },
        })
    }
}

impl Service {
    const fn new(name: &'static str, number: u8, app: App, forwarding: Forwarding) -> Self {
        Self {
            name,
            number,
            app,
            forwarding,
        }
    }

    pub fn load_balancer_address(&self) -> SocketAddr {
        ([192, 168, 56, self.number], 80).into()
    }

    pub fn cluster_ip(&self) -> SocketAddr {
        ([10, 96, 0, self.number], 80).into()
    }

    pub fn node_port(&self) -> u16 {
        30000 + u16::from(self.number)
    }

    fn to_manifest(&self) -> Value {
        let ports = ["TCP", "UDP"].map(|protocol| {
            json!({
                "name": protocol.to_lowercase(), "protocol": protocol,
                "port": 80, "targetPort": TARGET_PORT, "nodePort": self.node_port(),
            })
        });
        let (policy, annotations) = match self.forwarding {
            Forwarding::Cluster => ("Cluster", json!({})),
            Forwarding::Local => ("Local", json!({})),
            Forwarding::Dsr => ("Cluster", json!({ "naru.dev/mode": "dsr" })),
        };
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": self.name, "namespace": "default", "annotations": annotations },
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerIP": self.load_balancer_address().ip(),
                "clusterIP": self.cluster_ip().ip(),
                "externalTrafficPolicy": policy,
                "selector": { "app": self.app.name },
                "ports": ports,
            },
        })
    }
}

/// Creates the pool, the pods, the Services and the routed client.
pub fn create_workloads(kube: &KubeCluster) {
    kube.add_pool([11, 20].map(|last| [192, 168, 56, last].into()))
        .unwrap();
    let services = SERVICES.iter().chain([&GUARDED_CLUSTER, &GUARDED_LOCAL]);
    let objects = APPS.iter().map(App::daemon_set);
    let objects: Vec<_> = objects.chain(services.map(Service::to_manifest)).collect();
    kube.control_plane().apply_objects(&objects).unwrap();
    set_up_routed_client(kube);
    wait_until_ready(kube);
}

pub fn wait_until_ready(kube: &KubeCluster) {
    kubectl(kube, "rollout status daemonset --timeout=200s");
}

/// Routes the second client's traffic through the first client, which is the nodes' default router.
fn set_up_routed_client(kube: &KubeCluster) {
    let (lab, topology) = (kube.lab(), kube.lab().topology());
    let [router, client] = &topology.clients[..] else {
        panic!("the matrix needs two clients");
    };
    let (lan, via) = (topology.lan_subnet, router.address);
    let routes = format!(
        "address add {ROUTED_ADDRESS} dev lo
         route replace {lan} via {via} dev {UPLINK} onlink src {ROUTED_ADDRESS}\n"
    );
    lab.netns(&client.name).run_ip_batch(&routes).unwrap();
    let router = lab.netns(&router.name);
    let route = format!("route add {ROUTED_ADDRESS} via {}\n", client.address);
    router.run_ip_batch(&route).unwrap();
    let settings = [
        ("ipv4/ip_forward", "1"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/eth0/send_redirects", "0"),
    ];
    router.set_sysctls(&settings).unwrap();
}

/// Creates NetworkPolicies that select all pods, so that every packet of the matrix is subject to a
/// policy.
pub fn create_policies(kube: &KubeCluster) {
    let (guarded, client) = (GUARDED.name, CLIENT.name);
    let policies = format!(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: only-the-target-port}}
spec:
  podSelector: {{matchExpressions: [{{key: app, operator: NotIn, values: [{guarded}]}}]}}
  ingress:
  - ports: [{{port: {TARGET_PORT}}}, {{port: {TARGET_PORT}, protocol: UDP}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: only-two-clients}}
spec:
  podSelector: {{matchLabels: {{app: {guarded}}}}}
  ingress:
  - from:
    - podSelector: {{matchLabels: {{app: {client}}}}}
    - ipBlock: {{cidr: {ROUTED_ADDRESS}/32}}
"
    );
    kube.apply_yaml(&policies).unwrap();
}
