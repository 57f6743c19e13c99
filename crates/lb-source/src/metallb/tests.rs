use lb_common::Family;
use lb_model::{BgpCommunity, LoadBalancerName, Password, PeerAsn, TrafficPolicy};

use crate::{LoadedSource, manifest};

fn load_manifest(text: &str) -> LoadedSource {
    manifest::parse("lan.yaml", text).unwrap_or_else(|error| panic!("{error}"))
}

fn validation_errors(text: &str) -> Vec<String> {
    let error = manifest::parse("lan.yaml", text).expect_err("the manifest is invalid");
    error.problems.iter().map(ToString::to_string).collect()
}

fn manifest_warnings(text: &str) -> Vec<String> {
    load_manifest(text)
        .warnings
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Returns the YAML of a MetalLB resource. `spec` is the content of a one-line flow mapping.
fn resource_yaml(kind: &str, name: &str, spec: &str) -> String {
    let version = match kind {
        "BGPPeer" => "v1beta2",
        _ => "v1beta1",
    };
    format!(
        "---\napiVersion: metallb.io/{version}\nkind: {kind}\nmetadata: {{name: {name}, namespace: \
         metallb-system, labels: {{is: {name}}}}}\nspec: {{{spec}}}\n"
    )
}

fn pool_yaml(name: &str, spec: &str) -> String {
    resource_yaml("IPAddressPool", name, spec)
}

fn l2_advertisement_yaml(name: &str, spec: &str) -> String {
    resource_yaml("L2Advertisement", name, spec)
}

fn service_yaml(metadata: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{{metadata}}}\n\
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]{spec}}}\n"
    )
}

const DEFAULT_POOL_SPEC: &str = "addresses: [192.168.56.0/24]";

#[test]
fn every_ip_address_pool_field_is_parsed() {
    let text = pool_yaml(
        "first",
        "addresses: [192.168.56.240/28, 192.168.56.11-192.168.56.13, 'fd00:56::/64'], \
         autoAssign: false, avoidBuggyIPs: true, serviceAllocation: {priority: 50, \
         namespaces: [shop], namespaceSelectors: [{matchLabels: {team: a}}], \
         serviceSelectors: [{matchExpressions: [{key: app, operator: In, values: [web]}]}]}",
    );
    let pool = &load_manifest(&text).desired.pools["first"];
    let ranges: Vec<_> = pool.ranges.iter().map(ToString::to_string).collect();
    let expected = [
        "192.168.56.240-192.168.56.255",
        "192.168.56.11-192.168.56.13",
        "fd00:56::-fd00:56::ffff:ffff:ffff:ffff",
    ];
    assert_eq!(ranges, expected, "ranges keep their manifest order");
    assert!(!pool.auto_assign && pool.avoid_buggy_ips);
    assert_eq!(pool.labels["is"], "first");
    let allocation = pool
        .service_restrictions
        .as_ref()
        .expect("serviceAllocation is set");
    assert_eq!(allocation.priority, 50);
    assert!(allocation.namespaces.contains("shop"));
    assert_eq!(allocation.namespace_selectors[0].to_string(), "team=a");
    assert_eq!(allocation.service_selectors[0].to_string(), "app in (web)");

    let default_pools = load_manifest(&default_pool_yaml_with("")).desired.pools;
    assert!(default_pools["first"].auto_assign && !default_pools["first"].avoid_buggy_ips);
    assert_eq!(default_pools["first"].service_restrictions, None);
}

fn default_pool_yaml_with(extra_yaml: &str) -> String {
    pool_yaml("first", DEFAULT_POOL_SPEC) + extra_yaml
}

#[test]
fn invalid_pool_is_reported_with_line_object_and_remedy() {
    let errors_for = |spec: &str| validation_errors(&pool_yaml("first", spec)).join("\n");
    let prefix = "lan.yaml:2: IPAddressPool metallb-system/first: ";
    for (spec, expected_message) in [
        (
            "addresses: [10.0.0.0/24], serviceAllocation: {priority: -1}",
            "serviceAllocation.priority -1 is out of range; \
             write 1 for the first pool, a larger number for a later one, or 0 for the last",
        ),
        (
            "addresses: [10.0.0.0/24], serviceAllocation: {serviceSelectors: \
             [{matchExpressions: [{key: a, operator: Is, values: [b]}]}]}",
            "spec.serviceAllocation.serviceSelectors[0]: operator `Is` does not exist: there are \
             In, NotIn, Exists and DoesNotExist; write a Kubernetes labelSelector",
        ),
    ] {
        assert_eq!(errors_for(spec), format!("{prefix}{expected_message}"));
    }
    assert!(errors_for("autoAssign: true").contains("addresses"));
    let duplicate_errors = validation_errors(
        &(pool_yaml("first", DEFAULT_POOL_SPEC) + &pool_yaml("first", "addresses: [10.0.0.0/8]")),
    );
    assert!(
        duplicate_errors[0]
            .contains("another object with this name is defined at lan.yaml:2; remove or rename"),
        "{duplicate_errors:?}"
    );
}

#[test]
fn every_l2_advertisement_field_is_parsed_and_its_pools_are_resolved() {
    let pools =
        pool_yaml("first", DEFAULT_POOL_SPEC) + &pool_yaml("second", "addresses: [10.0.0.0/8]");
    let text = pools.clone()
        + &l2_advertisement_yaml(
            "named",
            "ipAddressPools: [first, missing], nodeSelectors: [{matchLabels: {rack: '1'}}], \
             interfaces: [eth1, eth0], serviceSelectors: [{matchLabels: {app: web}}], \
             preferredNodeSelectors: [{weight: 100, preference: {matchLabels: {fast: 'yes'}}}]",
        )
        + &l2_advertisement_yaml(
            "by-label",
            "ipAddressPoolSelectors: [{matchLabels: {is: second}}]",
        )
        + &l2_advertisement_yaml("all", "")
        + &l2_advertisement_yaml("none", "ipAddressPools: [missing]");
    let loaded = load_manifest(&text);
    let selected_pools = |name: &str| {
        let pools = &loaded.desired.l2_advertisements[name].pools;
        pools.iter().map(String::as_str).collect::<Vec<_>>()
    };
    assert_eq!(selected_pools("named"), ["first"]);
    assert_eq!(selected_pools("by-label"), ["second"]);
    assert_eq!(selected_pools("all"), ["first", "second"]);
    assert!(selected_pools("none").is_empty());
    let named = &loaded.desired.l2_advertisements["named"];
    assert_eq!(named.node_selectors[0].to_string(), "rack=1");
    assert_eq!(
        named.interfaces.iter().collect::<Vec<_>>(),
        ["eth0", "eth1"]
    );
    assert_eq!(named.service_selectors[0].to_string(), "app=web");
    assert_eq!(named.weighted_node_preferences[0].0, 100);
    assert_eq!(named.weighted_node_preferences[0].1.to_string(), "fast=yes");
    let unknown = "L2Advertisement metallb-system/named: spec.ipAddressPools names missing, which \
                   does not exist";
    assert!(
        loaded
            .warnings
            .iter()
            .any(|warning| warning.to_string().ends_with(unknown))
    );

    for weight in [0, 101, -1] {
        let spec = format!("preferredNodeSelectors: [{{weight: {weight}, preference: {{}}}}]");
        assert_eq!(
            validation_errors(&(pools.clone() + &l2_advertisement_yaml("named", &spec))),
            [format!(
                "lan.yaml:12: L2Advertisement metallb-system/named: \
                 spec.preferredNodeSelectors[0]: weight {weight} is out of range; \
                 use a number from 1 to 100"
            )]
        );
    }
}

#[test]
fn spec_is_optional_for_an_l2_advertisement_but_required_for_a_pool() {
    let without_spec = |kind: &str| resource_yaml(kind, "lan", "").replace("spec: {}\n", "");
    let desired = load_manifest(&default_pool_yaml_with(&without_spec("L2Advertisement"))).desired;
    assert!(desired.l2_advertisements["lan"].pools.contains("first"));
    let errors = validation_errors(&without_spec("IPAddressPool"));
    assert!(errors[0].contains("spec.addresses is empty"), "{errors:?}");
}

#[test]
fn a_pool_without_an_advertisement_and_an_unsupported_kind_each_produce_a_warning() {
    let text = default_pool_yaml_with("") + &resource_yaml("ServiceL2Status", "it", "");
    let expected = [
        "lan.yaml:2: IPAddressPool metallb-system/first: no L2Advertisement or BGPAdvertisement \
         selects it: Naru gives out and serves its addresses, but does not announce them",
        "lan.yaml:7: ServiceL2Status metallb-system/it: naru does not use this kind",
    ];
    assert_eq!(manifest_warnings(&text), expected);
}

#[test]
fn bgp_session_is_single_family_only_if_the_peer_spec_requests_it() {
    for (fields, single_family) in [
        ("peerAddress: 10.0.0.1", false),
        ("peerAddress: 10.0.0.1, disableMP: true", true),
        ("peerAddress: 10.0.0.1, dualStackAddressFamily: true", false),
        ("peerAddress: 10.0.0.1, dualStackAddressFamily: false", true),
        ("interface: eth0, dualStackAddressFamily: false", false),
    ] {
        let peer = resource_yaml("BGPPeer", "it", &format!("myASN: 1, peerASN: 2, {fields}"));
        assert_eq!(
            load_manifest(&peer).desired.bgp_peers["it"].advertise_only_session_family,
            single_family,
            "{fields}"
        );
    }
}

#[test]
fn excessive_as_path_prepend_and_bfd_echo_mode_are_reported() {
    let messages = validation_errors(&resource_yaml(
        "BGPAdvertisement",
        "it",
        "asPathPrepend: 11",
    ));
    assert!(
        messages[0].contains("spec.asPathPrepend: out of"),
        "{messages:?}"
    );
    let messages = manifest_warnings(&resource_yaml("BFDProfile", "it", "echoMode: true"));
    assert!(messages[0].contains("spec.echoMode"), "{messages:?}");
}

#[test]
fn bgp_peers_and_advertisements_are_parsed_and_validated() {
    let bgp = |kind: &str, spec: &str| resource_yaml(kind, "it", spec);
    let peer = "myASN: 64512, peerASN: 64513, peerAddress: 10.0.0.1, holdtime: 3s, holdTime: 1m30s, \
                password: secret";
    let advertisement = "ipAddressPools: [first], aggregationLength: 24, localPref: 7, \
                         communities: [here, '64512:2', 'large:1:2:3'], peers: [it]";
    let text = default_pool_yaml_with("")
        + &bgp("BGPPeer", peer)
        + &bgp("BGPAdvertisement", advertisement)
        + &bgp("Community", "communities: [{name: here, value: '64512:1'}]");
    assert_eq!(
        manifest_warnings(&text),
        [
            "lan.yaml:7: BGPPeer metallb-system/it: `spec.holdtime` is not a field of this kind, and is \
          ignored"
        ]
    );
    let desired = load_manifest(&text).desired;
    let router = &desired.bgp_peers["it"];
    assert_eq!(router.address, "10.0.0.1:179".parse().unwrap());
    assert_eq!(
        (router.asn, router.hold_time.as_secs()),
        (PeerAsn::Number(64513), 90)
    );
    assert!(!format!("{desired:?}").contains("secret"));
    let advertisement = &desired.bgp_advertisements["it"];
    assert_eq!(
        (
            advertisement.aggregation_lengths,
            advertisement.attributes.local_pref
        ),
        ([24, 128], Some(7))
    );
    let communities = [
        BgpCommunity::Standard(64512 << 16 | 1),
        BgpCommunity::Standard(64512 << 16 | 2),
        BgpCommunity::Large([1, 2, 3]),
    ];
    assert_eq!(advertisement.attributes.communities, communities.into());

    let secret = "---\napiVersion: v1\nkind: Secret\nmetadata: {name: word, namespace: metallb-system}\n\
                  type: kubernetes.io/basic-auth\ndata: {password: ZmVycnk=}\n";
    let peer_with_secret =
        "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, passwordSecret: {name: word}";
    let router = &load_manifest(&(bgp("BGPPeer", peer_with_secret) + secret))
        .desired
        .bgp_peers["it"];
    assert_eq!(router.password, Password::new("ferry".to_owned()).ok());
    let bfd_and_graceful_restart =
        "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, enableGracefulRestart: true, bfdProfile: it";
    let messages =
        manifest_warnings(&(bgp("BGPPeer", bfd_and_graceful_restart) + &bgp("BFDProfile", "")));
    assert!(messages[0].contains("BFD ends the routes"), "{messages:?}");
    for (peer, expected_message) in [
        (
            peer_with_secret,
            "spec.passwordSecret: there is no Secret metallb-system/word",
        ),
        (
            "myASN: 1, peerAddress: 10.0.0.1",
            "it needs one of spec.peerASN and spec.dynamicASN",
        ),
        ("myASN: 1, peerASN: 1", "spec.peerAddress is missing"),
        (
            "myASN: 1, peerASN: 1, peerAddress: r1",
            "spec.peerAddress: `r1` is not an IP address",
        ),
        (
            "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, interface: eth0",
            "it has both spec.peerAddress and spec.interface",
        ),
        (
            "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, holdTime: 2s",
            "spec.holdTime: `2s` is not a valid duration",
        ),
    ] {
        let messages = validation_errors(&bgp("BGPPeer", peer));
        assert!(messages[0].contains(expected_message), "{messages:?}");
    }
    let long_secret = "---\napiVersion: v1\nkind: Secret\nmetadata: {name: word, namespace: metallb-system}\n\
                type: kubernetes.io/basic-auth\nstringData: {password: PASSWORD}\n";
    let messages = validation_errors(
        &(bgp("BGPPeer", peer_with_secret) + &long_secret.replace("PASSWORD", &"x".repeat(81))),
    );
    let expected_message =
        "the password of Secret metallb-system/word is too long for TCP MD5; use 1 to 80 bytes";
    assert!(messages[0].contains(expected_message), "{messages:?}");
    let errors = validation_errors(
        &(default_pool_yaml_with("") + &bgp("BGPAdvertisement", "communities: [there]")),
    );
    assert!(
        errors[0].contains("`there` is neither a community"),
        "{errors:?}"
    );
    let errors = validation_errors(&bgp("BFDProfile", "receiveInterval: soon"));
    assert!(
        errors[0].starts_with("lan.yaml:5: BFDProfile metallb-system/it: "),
        "{errors:?}"
    );
}

#[test]
fn both_metallb_annotation_prefixes_are_accepted_and_metallb_io_takes_precedence() {
    let text = default_pool_yaml_with(&service_yaml(
        "name: web, namespace: shop, labels: {app: web}, annotations: {\
         metallb.io/loadBalancerIPs: '192.168.56.11, fd00::11', \
         metallb.universe.tf/loadBalancerIPs: 192.168.56.12, \
         metallb.universe.tf/address-pool: first, metallb.io/allow-shared-ip: key}",
        ", ipFamilyPolicy: PreferDualStack, externalTrafficPolicy: Local, \
         selector: {app: web, tier: front}",
    ));
    let text = text
        + "---\napiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {team: a}}\n"
        + &service_yaml("name: plain", "");
    let desired = load_manifest(&text).desired;
    let balancer = |name: &str| &desired.address_requests[&LoadBalancerName(name.to_owned())];
    let web = balancer("shop/web");
    let requested: Vec<_> = web
        .requested_addresses
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(requested, ["192.168.56.11", "fd00::11"]);
    assert_eq!(web.requested_pool.as_deref(), Some("first"));
    assert_eq!(web.ip_sharing_key.as_deref(), Some("key"));
    assert_eq!(web.pod_selector, "app=web,tier=front");
    assert_eq!(web.external_policy, TrafficPolicy::Local);
    assert_eq!(web.families, [Family::V4, Family::V6]);
    assert!(web.prefer_dual_stack);
    assert_eq!(web.labels["app"], "web");
    assert_eq!(web.namespace_labels["team"], "a");
    assert_eq!(web.namespace_labels["kubernetes.io/metadata.name"], "shop");
    assert_eq!(
        web.ports.keys().map(|name| &*name.0).collect::<Vec<_>>(),
        ["shop/web:80"]
    );
    let plain = balancer("default/plain");
    assert!(plain.requested_addresses.is_empty() && plain.families.is_empty());
    assert_eq!(plain.pod_selector, "");
    let mut ports = desired.services.values();
    assert!(
        ports.all(|service| service.frontends.is_empty()),
        "frontends are added only by address allocation"
    );
}

#[test]
fn the_ip_in_a_service_status_is_served_without_allocation_only_if_no_pools_exist() {
    let status = "status: {loadBalancer: {ingress: [{ip: 192.168.56.40}]}}\n";
    let web = service_yaml("name: web", "") + status;
    for (text, served) in [(web.clone(), 1), (default_pool_yaml_with(&web), 0)] {
        let desired = load_manifest(&text).desired;
        let balancer = desired
            .address_requests
            .values()
            .next()
            .expect("one LoadBalancer Service");
        assert_eq!(
            (
                balancer.status_addresses.len(),
                balancer.requested_addresses.len()
            ),
            (1, 0)
        );
        let frontends = desired
            .services
            .values()
            .map(|service| service.frontends.len());
        assert_eq!(frontends.sum::<usize>(), served);
    }
}

#[test]
fn legacy_config_map_is_loaded_and_other_config_maps_are_ignored() {
    let config = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  namespace: metallb-system\n  \
                  name: config\ndata:\n  config: |\n    address-pools:\n    - name: nginx_range\n      \
                  protocol: layer2\n      addresses:\n      - 192.168.56.11-192.168.56.13\n";
    let desired = load_manifest(config).desired;
    let range = &desired.pools["nginx-range"].ranges[0];
    assert_eq!(range.to_string(), "192.168.56.11-192.168.56.13");
    let announced = &desired.l2_advertisements["l2advertisement1"].pools;
    assert!(announced.contains("nginx-range"));
    let broken = config.replace("56.13", "56.1");
    assert_eq!(
        validation_errors(&broken),
        [
            "lan.yaml:9: IPAddressPool metallb-system/nginx-range: spec.addresses: \
          `192.168.56.11-192.168.56.1` ends before it begins; write 192.168.56.1-192.168.56.11"
        ]
    );
    let other_config_map = config.replace("name: config", "name: kube-proxy");
    assert_eq!(
        manifest_warnings(&other_config_map),
        [
            "lan.yaml:1: ConfigMap metallb-system/kube-proxy: ignored: naru reads MetalLB's \
          configuration only from the ConfigMap metallb-system/config"
        ]
    );
    let listed = "apiVersion: v1\nkind: List\nitems:\n- apiVersion: v1\n  kind: ConfigMap\n  \
                  metadata: {namespace: metallb-system, name: config}\n  data: {config: \
                  \"address-pools: [{name: a, protocol: layer2, addresses: [10.0.0.0/8]}]\"}\n";
    assert!(load_manifest(listed).desired.pools.contains_key("a"));
    let peers = config.replace(
        "    address-pools:",
        "    peers: [{my-asn: 1, peer-asn: 1, peer-address: 10.0.0.1}]\n    address-pools:",
    );
    assert_eq!(manifest_warnings(&peers), [] as [&str; 0]);
    assert_eq!(
        load_manifest(&peers).desired.bgp_peers["peer1"].local_asn,
        1
    );
}
