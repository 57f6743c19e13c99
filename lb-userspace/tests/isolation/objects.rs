//! Generates valid Services, and large or odd objects to add beside them.

use proptest::prelude::*;
use serde_json::{Value, json};

pub(crate) const NODE_IP: &str = "192.168.56.101";
/// The namespace of the valid Services. It sorts after that of the further object.
pub(crate) const SHOP: &str = "shop";

/// The random settings of a valid Service.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    service_type: &'static str,
    ports: u16,
    pods: usize,
    maglev_slots: Option<&'static str>,
    is_local_policy: bool,
    has_external_ip: bool,
}

pub(crate) fn arbitrary_settings() -> impl Strategy<Value = Settings> {
    let service_type = prop::sample::select(&["ClusterIP", "NodePort", "LoadBalancer"][..]);
    let slots = prop::option::of(prop::sample::select(&["1021", "4093", "16381"][..]));
    (
        service_type,
        1..3_u16,
        0..5_usize,
        slots,
        any::<bool>(),
        any::<bool>(),
    )
        .prop_map(
            |(service_type, ports, pods, maglev_slots, is_local_policy, has_external_ip)| {
                Settings {
                    service_type,
                    ports,
                    pods,
                    maglev_slots,
                    is_local_policy,
                    has_external_ip,
                }
            },
        )
}

fn object(api_version: &str, kind: &str, namespace: &str, name: &str, fields: Value) -> Value {
    let year = if namespace == SHOP || name == "base" {
        2025
    } else {
        2026
    };
    let mut object = fields;
    object["apiVersion"] = json!(api_version);
    object["kind"] = json!(kind);
    object["metadata"]["name"] = json!(name);
    object["metadata"]["creationTimestamp"] = json!(format!("{year}-01-01T00:00:00Z"));
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = json!(namespace);
    }
    object
}

fn ports(numbers: impl Iterator<Item = u16>) -> Value {
    numbers
        .map(|port| json!({"name": format!("p{port}"), "port": port}))
        .collect()
}

fn addresses(prefix: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|n| format!("{prefix}.{}.{}", n / 200, n % 200 + 1))
        .collect()
}

fn slice(namespace: &str, service: &str, ports: Value, pods: &[String]) -> Value {
    let endpoints = pods.iter().enumerate().map(
        |(n, ip)| json!({"addresses": [ip], "nodeName": if n % 2 == 0 { "base" } else { "other" }}),
    );
    let fields = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": endpoints.collect::<Value>(),
    });
    object(
        "discovery.k8s.io/v1",
        "EndpointSlice",
        namespace,
        service,
        fields,
    )
}

fn metallb(kind: &str, name: &str, spec: Value) -> Value {
    let version = if kind == "BGPPeer" {
        "metallb.io/v1beta2"
    } else {
        "metallb.io/v1beta1"
    };
    object(version, kind, "metallb-system", name, json!({"spec": spec}))
}

fn gateway_api(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    object(
        "gateway.networking.k8s.io/v1",
        kind,
        namespace,
        name,
        json!({"spec": spec}),
    )
}

/// Returns a node, a pool and the valid Services. Service `s0` has every kind of frontend, as the
/// target of the conflicts in [`further_objects`].
pub(crate) fn valid_objects(random: &[Settings], has_bgp: bool) -> Vec<Value> {
    let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": NODE_IP}]}});
    let mut objects = vec![
        object("v1", "Node", "", "base", node),
        metallb(
            "IPAddressPool",
            "base",
            json!({"addresses": ["192.168.56.11-192.168.56.40"]}),
        ),
        metallb("L2Advertisement", "base", json!({})),
        gateway_api(
            "GatewayClass",
            "",
            "base",
            json!({"controllerName": "naru.dev/naru"}),
        ),
    ];
    if has_bgp {
        let peer = json!({"myASN": 1, "peerASN": 2, "peerAddress": "192.168.56.1"});
        objects.extend([
            metallb("BGPPeer", "base", peer),
            metallb("BGPAdvertisement", "base", json!({})),
        ]);
    }
    let target = Settings {
        service_type: "LoadBalancer",
        ports: 2,
        pods: 2,
        maglev_slots: None,
        is_local_policy: false,
        has_external_ip: true,
    };
    for (n, settings) in (0_u16..).zip([&target].into_iter().chain(random)) {
        let numbers = 80..80 + settings.ports;
        let mut service = json!({"spec": {
            "type": settings.service_type,
            "clusterIP": format!("10.96.0.{}", n + 1),
            "ports": ports(numbers.clone()),
            "externalTrafficPolicy": if settings.is_local_policy { "Local" } else { "Cluster" },
        }});
        for port in (0..settings.ports).filter(|_| settings.service_type != "ClusterIP") {
            service["spec"]["ports"][usize::from(port)]["nodePort"] = json!(30_000 + 2 * n + port);
        }
        if settings.has_external_ip {
            service["spec"]["externalIPs"] = json!([format!("203.0.113.{}", n + 1)]);
        }
        if let Some(slots) = settings.maglev_slots {
            service["metadata"]["annotations"] =
                json!({"naru.dev/algorithm": "maglev", "naru.dev/maglev-slots": slots});
        }
        let (name, pods) = (
            format!("s{n}"),
            addresses(&format!("10.{}", 100 + n), settings.pods),
        );
        objects.push(slice(SHOP, &name, ports(numbers), &pods));
        objects.push(object("v1", "Service", SHOP, &name, service));
    }
    objects
}

/// An object to add, with the objects that it needs to take effect.
pub(crate) struct FurtherObject {
    pub(crate) description: &'static str,
    pub(crate) file: String,
    /// The frontend that the object takes from Service `s0` by the documented rules.
    pub(crate) won_frontend: Option<&'static str>,
}

pub(crate) fn to_manifest(objects: &[Value]) -> String {
    objects
        .iter()
        .map(|object| format!("---\n{object}\n"))
        .collect()
}

fn further(description: &'static str, objects: &[Value]) -> FurtherObject {
    FurtherObject {
        description,
        file: to_manifest(objects),
        won_frontend: None,
    }
}

/// Returns a Service with `port_count` ports from port 80, and an EndpointSlice with `pods`.
fn service_with_pods(
    annotations: Value,
    mut spec: Value,
    port_count: u16,
    pods: usize,
) -> [Value; 2] {
    let ports = ports(80..80 + port_count);
    if spec["ports"].is_null() {
        spec["ports"] = ports.clone();
    }
    let fields = json!({"metadata": {"annotations": annotations}, "spec": spec});
    [
        object("v1", "Service", "aaa", "new", fields),
        slice("aaa", "new", ports, &addresses("10.245", pods)),
    ]
}

fn large_services() -> Vec<FurtherObject> {
    let maglev = || json!({"naru.dev/algorithm": "maglev"});
    let external = || json!({"externalIPs": ["10.99.0.1"]});
    let balancer = || json!({"type": "LoadBalancer"});
    let ranges: Vec<_> = addresses("10.98", 300)
        .iter()
        .map(|ip| format!("{ip}/32"))
        .collect();
    let restricted = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
    let listeners =
        (1..=400).map(|port| json!({"name": format!("l{port}"), "port": port, "protocol": "TCP"}));
    let gateway = json!({"gatewayClassName": "base", "listeners": listeners.collect::<Value>()});
    let route = json!({"parentRefs": [{"name": "new"}], "rules": [{"backendRefs": [{"name": "new", "port": 80}]}]});
    let [backend, backend_slice] =
        service_with_pods(json!({}), json!({"clusterIP": "10.96.9.9"}), 1, 400);
    vec![
        further(
            "too many frontends",
            &service_with_pods(
                json!({}),
                json!({"externalIPs": addresses("10.99", 260)}),
                260,
                1,
            ),
        ),
        further(
            "too many backends",
            &service_with_pods(json!({}), external(), 400, 400),
        ),
        further(
            "too many source ranges",
            &service_with_pods(json!({}), restricted, 300, 1),
        ),
        further(
            "many Maglev ports",
            &service_with_pods(maglev(), external(), 1_000, 2),
        ),
        further(
            "large Maglev tables",
            &service_with_pods(maglev(), external(), 40, 2),
        ),
        further(
            "many ports that BGP may advertise",
            &service_with_pods(json!({}), balancer(), 800, 1),
        ),
        further(
            "uneven weights",
            &service_with_pods(
                json!({"naru.dev/weights": "10.245.0.1=1000,10.245.0.2=999"}),
                external(),
                1_100,
                2,
            ),
        ),
        further(
            "a Gateway with too many backends",
            &[
                gateway_api("Gateway", "aaa", "new", gateway),
                gateway_api("TCPRoute", "aaa", "new", route),
                backend,
                backend_slice,
            ],
        ),
    ]
}

fn conflicting_services() -> Vec<FurtherObject> {
    let service =
        |description, spec| further(description, &service_with_pods(json!({}), spec, 1, 1));
    let on_port = |ip: &str, port: u16| json!({"externalIPs": [ip], "ports": [{"name": "p80", "port": port}]});
    vec![
        service("an external IP on a cluster IP", on_port("10.96.0.1", 80)),
        service(
            "an external IP on a pool address",
            on_port("192.168.56.11", 80),
        ),
        service(
            "an external IP on another port of a pool address",
            on_port("192.168.56.11", 9),
        ),
        service(
            "an external IP on an external IP",
            on_port("203.0.113.1", 80),
        ),
        service("an external IP on a node port", on_port(NODE_IP, 30_000)),
        service(
            "an external IP on another port of a pod",
            on_port("10.100.0.1", 9),
        ),
        service(
            "the whole pool as external IPs",
            json!({"externalIPs": (11..=40).map(|host| format!("192.168.56.{host}")).collect::<Value>()}),
        ),
        service(
            "a request for an assigned address",
            json!({"type": "LoadBalancer", "loadBalancerIP": "192.168.56.11"}),
        ),
        service(
            "a cluster IP that is taken",
            json!({"clusterIP": "10.96.0.1"}),
        ),
        service(
            "a cluster IP on a pool address",
            json!({"clusterIP": "192.168.56.11"}),
        ),
        service(
            "a node port that is taken",
            json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30_000}]}),
        ),
        service(
            "one port twice",
            json!({"externalIPs": ["10.99.0.1"], "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 80}]}),
        ),
        FurtherObject {
            won_frontend: Some("203.0.113.1:80"),
            ..service(
                "a cluster IP on an external IP",
                json!({"clusterIP": "203.0.113.1"}),
            )
        },
    ]
}

fn odd_objects() -> Vec<FurtherObject> {
    let one = |description, object| further(description, &[object]);
    let core = |kind, namespace, name, fields| object("v1", kind, namespace, name, fields);
    let text = |description, file: String| FurtherObject {
        description,
        file,
        won_frontend: None,
    };
    let aliases = (1..30).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}, *a{0}]\n", n - 1));
    let long_path = json!({"naru.dev/health-check": format!("http:/{}", "x".repeat(100_000))});
    vec![
        one(
            "a Service without a spec",
            core("Service", "aaa", "new", json!({})),
        ),
        one(
            "a Service with fields of the wrong type",
            core("Service", "aaa", "new", json!({"spec": {"ports": "all"}})),
        ),
        one(
            "a name with control characters",
            core(
                "Service",
                "aaa",
                "a\n\u{1b}[2J:80",
                json!({"spec": {"clusterIP": "10.96.0.1", "ports": [{"port": 80}]}}),
            ),
        ),
        further(
            "a very long health check",
            &service_with_pods(long_path, json!({"externalIPs": ["10.99.0.1"]}), 50, 1),
        ),
        one(
            "an EndpointSlice with a bad address",
            slice("aaa", "new", ports(0..1), &["nowhere".to_owned()]),
        ),
        one(
            "Endpoints without a Service",
            core(
                "Endpoints",
                "aaa",
                "new",
                json!({"subsets": [{"ports": [{"port": -1}]}]}),
            ),
        ),
        one(
            "a Node with a bad address",
            core(
                "Node",
                "",
                "new",
                json!({"status": {"addresses": [{"type": "InternalIP", "address": "x"}]}}),
            ),
        ),
        one(
            "a Namespace with odd labels",
            core(
                "Namespace",
                "",
                "aaa",
                json!({"metadata": {"labels": {"": "\n"}}}),
            ),
        ),
        one(
            "an unreadable MetalLB ConfigMap",
            core(
                "ConfigMap",
                "metallb-system",
                "config",
                json!({"data": {"config": "{{"}}),
            ),
        ),
        one(
            "a Secret that is not base64",
            core(
                "Secret",
                "metallb-system",
                "new",
                json!({"type": "kubernetes.io/basic-auth", "data": {"password": "?"}}),
            ),
        ),
        one(
            "an overlapping pool",
            metallb(
                "IPAddressPool",
                "aaa",
                json!({"addresses": ["192.168.56.0/24"]}),
            ),
        ),
        one(
            "a reversed pool",
            metallb(
                "IPAddressPool",
                "aaa",
                json!({"addresses": ["10.0.0.9-10.0.0.1"]}),
            ),
        ),
        one(
            "an L2Advertisement with a bad selector",
            metallb(
                "L2Advertisement",
                "aaa",
                json!({"nodeSelectors": [{"matchExpressions": [{"key": "a", "operator": "Near"}]}]}),
            ),
        ),
        one(
            "a BGPPeer without an address",
            metallb("BGPPeer", "aaa", json!({"myASN": 0})),
        ),
        one(
            "a BGPAdvertisement with an unknown community",
            metallb(
                "BGPAdvertisement",
                "aaa",
                json!({"communities": ["none"], "aggregationLength": 99}),
            ),
        ),
        one(
            "a Community without a value",
            metallb("Community", "aaa", json!({"communities": [{"name": "a"}]})),
        ),
        one(
            "a BFDProfile with zero intervals",
            metallb(
                "BFDProfile",
                "aaa",
                json!({"receiveInterval": 0, "detectMultiplier": 0}),
            ),
        ),
        one(
            "a GatewayClass without a controller",
            gateway_api("GatewayClass", "", "aaa", json!({})),
        ),
        one(
            "a Gateway on an assigned address",
            gateway_api(
                "Gateway",
                "aaa",
                "new",
                json!({"gatewayClassName": "base", "addresses": [{"value": "192.168.56.11"}], "listeners": [{"name": "a", "port": 80, "protocol": "TCP"}]}),
            ),
        ),
        one(
            "a TCPRoute to another namespace",
            gateway_api(
                "TCPRoute",
                "aaa",
                "new",
                json!({"parentRefs": [{"name": "x"}], "rules": [{"backendRefs": [{"namespace": SHOP, "name": "s0", "port": 80}]}]}),
            ),
        ),
        one(
            "a UDPRoute with a negative weight",
            gateway_api(
                "UDPRoute",
                "aaa",
                "new",
                json!({"rules": [{"backendRefs": [{"name": "x", "weight": -1}]}]}),
            ),
        ),
        one(
            "an empty ReferenceGrant",
            gateway_api("ReferenceGrant", "aaa", "new", json!({"from": [{}]})),
        ),
        text("a file that is not YAML", "{[\u{0}".to_owned()),
        text(
            "nested aliases",
            format!("a0: &a0 [x]\n{}", aliases.collect::<String>()),
        ),
    ]
}

/// Returns large, conflicting and odd objects of every kind that Naru reads. Each is newer than the
/// valid objects, and sorts before them by name.
pub(crate) fn further_objects() -> Vec<FurtherObject> {
    [large_services(), conflicting_services(), odd_objects()]
        .into_iter()
        .flatten()
        .collect()
}
