use lb_common::Family;
use lb_model::{Asn, BalancerName, Password, RouteCommunity, TrafficPolicy};

use crate::{Loaded, manifest};

fn read(text: &str) -> Loaded {
    manifest::parse("lan.yaml", text).unwrap_or_else(|error| panic!("{error}"))
}

fn refused(text: &str) -> Vec<String> {
    let error = manifest::parse("lan.yaml", text).expect_err("refused");
    error.problems.iter().map(ToString::to_string).collect()
}

fn notes(text: &str) -> Vec<String> {
    read(text).notes.iter().map(ToString::to_string).collect()
}

/// An object of a kind of MetalLB's, with its spec on one line.
fn object(kind: &str, name: &str, spec: &str) -> String {
    let version = match kind {
        "BGPPeer" => "v1beta2",
        _ => "v1beta1",
    };
    format!(
        "---\napiVersion: metallb.io/{version}\nkind: {kind}\nmetadata: {{name: {name}, namespace: \
         metallb-system, labels: {{is: {name}}}}}\nspec: {{{spec}}}\n"
    )
}

fn pool(name: &str, spec: &str) -> String {
    object("IPAddressPool", name, spec)
}

fn advertisement(name: &str, spec: &str) -> String {
    object("L2Advertisement", name, spec)
}

fn service(metadata: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{{metadata}}}\n\
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]{spec}}}\n"
    )
}

const ALL: &str = "addresses: [192.168.56.0/24]";

#[test]
fn every_field_of_a_pool_is_read() {
    let text = pool(
        "first",
        "addresses: [192.168.56.240/28, 192.168.56.11-192.168.56.13, 'fd00:56::/64'], \
         autoAssign: false, avoidBuggyIPs: true, serviceAllocation: {priority: 50, \
         namespaces: [shop], namespaceSelectors: [{matchLabels: {team: a}}], \
         serviceSelectors: [{matchExpressions: [{key: app, operator: In, values: [web]}]}]}",
    );
    let pool = &read(&text).desired.pools["first"];
    let ranges: Vec<_> = pool.ranges.iter().map(ToString::to_string).collect();
    let expected = [
        "192.168.56.240-192.168.56.255",
        "192.168.56.11-192.168.56.13",
        "fd00:56::-fd00:56::ffff:ffff:ffff:ffff",
    ];
    assert_eq!(ranges, expected, "in the order in which they are written");
    assert!(!pool.auto_assign && pool.avoid_buggy_ips);
    assert_eq!(pool.labels["is"], "first");
    let allocation = pool.allocation.as_ref().expect("one");
    assert_eq!(allocation.priority, 50);
    assert!(allocation.namespaces.contains("shop"));
    assert_eq!(allocation.namespace_selectors[0].to_string(), "team=a");
    assert_eq!(allocation.service_selectors[0].to_string(), "app in (web)");

    let plain = read(&pool_and("")).desired.pools;
    assert!(plain["first"].auto_assign && !plain["first"].avoid_buggy_ips);
    assert_eq!(plain["first"].allocation, None);
}

fn pool_and(more: &str) -> String {
    pool("first", ALL) + more
}

#[test]
fn what_a_pool_cannot_be_is_told_with_line_object_and_remedy() {
    let says = |spec: &str| refused(&pool("first", spec)).join("\n");
    let at = "lan.yaml:2: IPAddressPool metallb-system/first: ";
    for (spec, what) in [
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
        assert_eq!(says(spec), format!("{at}{what}"));
    }
    assert!(says("autoAssign: true").contains("addresses"));
    let twice = refused(&(pool("first", ALL) + &pool("first", "addresses: [10.0.0.0/8]")));
    assert!(
        twice[0].contains("another one of this name is defined at lan.yaml:2; remove or rename"),
        "{twice:?}"
    );
}

#[test]
fn every_field_of_an_advertisement_is_read_and_its_pools_are_found() {
    let pools = pool("first", ALL) + &pool("second", "addresses: [10.0.0.0/8]");
    let text = pools.clone()
        + &advertisement(
            "named",
            "ipAddressPools: [first, missing], nodeSelectors: [{matchLabels: {rack: '1'}}], \
             interfaces: [eth1, eth0], serviceSelectors: [{matchLabels: {app: web}}], \
             preferredNodeSelectors: [{weight: 100, preference: {matchLabels: {fast: 'yes'}}}]",
        )
        + &advertisement(
            "by-label",
            "ipAddressPoolSelectors: [{matchLabels: {is: second}}]",
        )
        + &advertisement("all", "")
        + &advertisement("none", "ipAddressPools: [missing]");
    let loaded = read(&text);
    let of = |name: &str| {
        let pools = &loaded.desired.advertisements[name].pools;
        pools.iter().map(String::as_str).collect::<Vec<_>>()
    };
    assert_eq!(of("named"), ["first"]);
    assert_eq!(of("by-label"), ["second"]);
    assert_eq!(of("all"), ["first", "second"]);
    assert!(of("none").is_empty());
    let named = &loaded.desired.advertisements["named"];
    assert_eq!(named.node_selectors[0].to_string(), "rack=1");
    assert_eq!(
        named.interfaces.iter().collect::<Vec<_>>(),
        ["eth0", "eth1"]
    );
    assert_eq!(named.service_selectors[0].to_string(), "app=web");
    assert_eq!(named.preferences[0].0, 100);
    assert_eq!(named.preferences[0].1.to_string(), "fast=yes");
    let unknown = "L2Advertisement metallb-system/named: spec.ipAddressPools names missing, which \
                   does not exist";
    assert!(
        loaded
            .notes
            .iter()
            .any(|it| it.to_string().ends_with(unknown))
    );

    for weight in [0, 101, -1] {
        let spec = format!("preferredNodeSelectors: [{{weight: {weight}, preference: {{}}}}]");
        assert_eq!(
            refused(&(pools.clone() + &advertisement("named", &spec))),
            [format!(
                "lan.yaml:12: L2Advertisement metallb-system/named: \
                 spec.preferredNodeSelectors[0]: weight {weight} is out of range; \
                 use a number from 1 to 100"
            )]
        );
    }
}

#[test]
fn an_advertisement_needs_no_spec_and_a_pool_does() {
    let bare = |kind: &str| object(kind, "lan", "").replace("spec: {}\n", "");
    let all = read(&pool_and(&bare("L2Advertisement"))).desired;
    assert!(all.advertisements["lan"].pools.contains("first"));
    let none = refused(&bare("IPAddressPool"));
    assert!(none[0].contains("spec.addresses is empty"), "{none:?}");
}

#[test]
fn a_pool_that_nobody_announces_is_noted_and_so_is_what_has_no_effect() {
    let text = pool_and("") + &object("ServiceL2Status", "it", "");
    let expected = [
        "lan.yaml:2: IPAddressPool metallb-system/first: no L2Advertisement or BGPAdvertisement \
         selects it: Naru gives out and serves its addresses, but does not announce them",
        "lan.yaml:7: ServiceL2Status metallb-system/it: naru does not use this kind",
    ];
    assert_eq!(notes(&text), expected);
}

#[test]
fn a_session_has_one_family_only_where_the_peer_says_so() {
    for (fields, one) in [
        ("peerAddress: 10.0.0.1", false),
        ("peerAddress: 10.0.0.1, disableMP: true", true),
        ("peerAddress: 10.0.0.1, dualStackAddressFamily: true", false),
        ("peerAddress: 10.0.0.1, dualStackAddressFamily: false", true),
        ("interface: eth0, dualStackAddressFamily: false", false),
    ] {
        let peer = object("BGPPeer", "it", &format!("myASN: 1, peerASN: 2, {fields}"));
        assert_eq!(
            read(&peer).desired.routers["it"].one_family,
            one,
            "{fields}"
        );
    }
}

#[test]
fn what_bgp_cannot_do_is_named() {
    let said = refused(&object("BGPAdvertisement", "it", "asPathPrepend: 11"));
    assert!(said[0].contains("spec.asPathPrepend: out of"), "{said:?}");
    let said = notes(&object("BFDProfile", "it", "echoMode: true"));
    assert!(said[0].contains("spec.echoMode"), "{said:?}");
}

#[test]
fn routers_are_read_and_what_they_are_told() {
    let bgp = |kind: &str, spec: &str| object(kind, "it", spec);
    let peer = "myASN: 64512, peerASN: 64513, peerAddress: 10.0.0.1, holdtime: 3s, holdTime: 1m30s, \
                password: secret";
    let advertisement = "ipAddressPools: [first], aggregationLength: 24, localPref: 7, \
                         communities: [here, '64512:2', 'large:1:2:3'], peers: [it]";
    let text = pool_and("")
        + &bgp("BGPPeer", peer)
        + &bgp("BGPAdvertisement", advertisement)
        + &bgp("Community", "communities: [{name: here, value: '64512:1'}]");
    assert_eq!(
        notes(&text),
        [
            "lan.yaml:7: BGPPeer metallb-system/it: `spec.holdtime` is not a field of this kind, and is \
          ignored"
        ]
    );
    let desired = read(&text).desired;
    let router = &desired.routers["it"];
    assert_eq!(router.address, "10.0.0.1:179".parse().unwrap());
    assert_eq!(
        (router.asn, router.hold_time.as_secs()),
        (Asn::Number(64513), 90)
    );
    assert!(!format!("{desired:?}").contains("secret"));
    let told = &desired.routes["it"];
    assert_eq!(
        (told.lengths, told.attributes.local_pref),
        ([24, 128], Some(7))
    );
    let marks = [
        RouteCommunity::Standard(64512 << 16 | 1),
        RouteCommunity::Standard(64512 << 16 | 2),
        RouteCommunity::Large([1, 2, 3]),
    ];
    assert_eq!(told.attributes.communities, marks.into());

    let secret = "---\napiVersion: v1\nkind: Secret\nmetadata: {name: word, namespace: metallb-system}\n\
                  type: kubernetes.io/basic-auth\ndata: {password: ZmVycnk=}\n";
    let named = "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, passwordSecret: {name: word}";
    let router = &read(&(bgp("BGPPeer", named) + secret)).desired.routers["it"];
    assert_eq!(router.password, Some(Password("ferry".to_owned())));
    let both =
        "myASN: 1, peerASN: 1, peerAddress: 10.0.0.1, enableGracefulRestart: true, bfdProfile: it";
    let said = notes(&(bgp("BGPPeer", both) + &bgp("BFDProfile", "")));
    assert!(said[0].contains("BFD ends the routes"), "{said:?}");
    for (peer, what) in [
        (
            named,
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
        let said = refused(&bgp("BGPPeer", peer));
        assert!(said[0].contains(what), "{said:?}");
    }
    let long = "---\napiVersion: v1\nkind: Secret\nmetadata: {name: word, namespace: metallb-system}\n\
                type: kubernetes.io/basic-auth\nstringData: {password: PASSWORD}\n";
    let said = refused(&(bgp("BGPPeer", named) + &long.replace("PASSWORD", &"x".repeat(81))));
    let what = "the password of Secret metallb-system/word is too long; use up to 80 characters";
    assert!(said[0].contains(what), "{said:?}");
    let wrong = refused(&(pool_and("") + &bgp("BGPAdvertisement", "communities: [there]")));
    assert!(
        wrong[0].contains("`there` is neither a community"),
        "{wrong:?}"
    );
    let wrong = refused(&bgp("BFDProfile", "receiveInterval: soon"));
    assert!(
        wrong[0].starts_with("lan.yaml:5: BFDProfile metallb-system/it: "),
        "{wrong:?}"
    );
}

#[test]
fn what_a_service_asks_for_is_read_by_both_prefixes_and_the_stable_one_wins() {
    let text = pool_and(&service(
        "name: web, namespace: shop, labels: {app: web}, annotations: {\
         metallb.io/loadBalancerIPs: '192.168.56.11, fd00::11', \
         metallb.universe.tf/loadBalancerIPs: 192.168.56.12, \
         metallb.universe.tf/address-pool: first, metallb.io/allow-shared-ip: key}",
        ", ipFamilyPolicy: PreferDualStack, externalTrafficPolicy: Local, \
         selector: {app: web, tier: front}",
    ));
    let text = text
        + "---\napiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {team: a}}\n"
        + &service("name: plain", "");
    let desired = read(&text).desired;
    let balancer = |name: &str| &desired.balancers[&BalancerName(name.to_owned())];
    let web = balancer("shop/web");
    let requested: Vec<_> = web.requested.iter().map(ToString::to_string).collect();
    assert_eq!(requested, ["192.168.56.11", "fd00::11"]);
    assert_eq!(web.pool.as_deref(), Some("first"));
    assert_eq!(web.sharing_key.as_deref(), Some("key"));
    assert_eq!(web.backend_key, "app=web,tier=front");
    assert_eq!(web.external_policy, TrafficPolicy::Local);
    assert_eq!(web.families, [Family::V4, Family::V6]);
    assert!(web.one_family_will_do);
    assert_eq!(web.labels["app"], "web");
    assert_eq!(web.namespace_labels["team"], "a");
    assert_eq!(web.namespace_labels["kubernetes.io/metadata.name"], "shop");
    assert_eq!(
        web.ports.keys().map(|it| &*it.0).collect::<Vec<_>>(),
        ["shop/web:80"]
    );
    let plain = balancer("default/plain");
    assert!(plain.requested.is_empty() && plain.families.is_empty());
    assert_eq!(plain.backend_key, "");
    let mut ports = desired.services.values();
    assert!(
        ports.all(|it| it.frontends.is_empty()),
        "addresses come later"
    );
}

#[test]
fn with_pools_the_address_in_the_status_is_one_that_it_has_and_without_it_is_served() {
    let status = "status: {loadBalancer: {ingress: [{ip: 192.168.56.40}]}}\n";
    let web = service("name: web", "") + status;
    for (text, served) in [(web.clone(), 1), (pool_and(&web), 0)] {
        let desired = read(&text).desired;
        let balancer = desired.balancers.values().next().expect("one");
        assert_eq!((balancer.given.len(), balancer.requested.len()), (1, 0));
        let frontends = desired.services.values().map(|it| it.frontends.len());
        assert_eq!(frontends.sum::<usize>(), served);
    }
}

#[test]
fn the_legacy_config_map_reads_as_its_pools_and_other_config_maps_do_not() {
    let config = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  namespace: metallb-system\n  \
                  name: config\ndata:\n  config: |\n    address-pools:\n    - name: nginx_range\n      \
                  protocol: layer2\n      addresses:\n      - 192.168.56.11-192.168.56.13\n";
    let desired = read(config).desired;
    let range = &desired.pools["nginx-range"].ranges[0];
    assert_eq!(range.to_string(), "192.168.56.11-192.168.56.13");
    let announced = &desired.advertisements["l2advertisement1"].pools;
    assert!(announced.contains("nginx-range"));
    let broken = config.replace("56.13", "56.1");
    assert_eq!(
        refused(&broken),
        [
            "lan.yaml:9: IPAddressPool metallb-system/nginx-range: spec.addresses: \
          `192.168.56.11-192.168.56.1` ends before it begins; write 192.168.56.1-192.168.56.11"
        ]
    );
    let other = config.replace("name: config", "name: kube-proxy");
    assert_eq!(
        notes(&other),
        [
            "lan.yaml:1: ConfigMap metallb-system/kube-proxy: ignored: naru reads MetalLB's \
          configuration only from the ConfigMap metallb-system/config"
        ]
    );
    let listed = "apiVersion: v1\nkind: List\nitems:\n- apiVersion: v1\n  kind: ConfigMap\n  \
                  metadata: {namespace: metallb-system, name: config}\n  data: {config: \
                  \"address-pools: [{name: a, protocol: layer2, addresses: [10.0.0.0/8]}]\"}\n";
    assert!(read(listed).desired.pools.contains_key("a"));
    let peers = config.replace(
        "    address-pools:",
        "    peers: [{my-asn: 1, peer-asn: 1, peer-address: 10.0.0.1}]\n    address-pools:",
    );
    assert_eq!(notes(&peers), [] as [&str; 0]);
    assert_eq!(read(&peers).desired.routers["peer1"].local_asn, 1);
}
