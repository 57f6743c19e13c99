//! Tests the decisions of an installation.
#![allow(clippy::unwrap_used)]
use serde_json::{Value, from_value, json};

use super::{super::objects::parse_manifests, *};

fn build_survey(edit_node: impl Fn(&mut Value)) -> Survey {
    let mut node = json!({
        "metadata": { "name": "nuc01" },
        "spec": { "podCIDRs": ["10.244.0.0/24"] },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": "192.168.56.101" }],
            "nodeInfo": {
                "architecture": "amd64", "operatingSystem": "linux", "kernelVersion": "6.1.0-18-amd64",
                "containerRuntimeVersion": "containerd://1.7.24",
            },
        },
    });
    edit_node(&mut node);
    Survey {
        version: "v1.37.2+k3s1".to_owned(),
        nodes: vec![from_value(node).unwrap()],
        objects: parse_manifests().unwrap(),
        ..Survey::default()
    }
}

fn decide(survey: &Survey, addresses: &[&str], image: Option<&str>) -> Plan {
    let options = Options {
        addresses: addresses.iter().map(|text| (*text).to_owned()).collect(),
        image: image.map(str::to_owned),
        ..Options::default()
    };
    Plan::decide(&options, &Programs::from_contents(&[("amd64", "")]), survey)
}

#[track_caller]
fn assert_only(texts: &[String], expected: Option<&str>) {
    match expected {
        Some(words) => assert!(matches!(texts, [text] if text.contains(words)), "{texts:?}"),
        None => assert!(texts.is_empty(), "{texts:?}"),
    }
}

#[test]
fn each_unsuitable_node_is_named_with_its_remedy() {
    for (field, value, when_loading, when_pulling) in [
        ("kernelVersion", "6.12.4+rpt-rpi-v8", None, None),
        ("kernelVersion", "5.14.0-503.el9.x86_64", None, None),
        (
            "kernelVersion",
            "5.15.0-91-generic",
            Some("hwe"),
            Some("hwe"),
        ),
        ("osImage", "Talos (v1.11.5)", Some("give --image"), None),
        ("architecture", "arm64", Some("nuc01: this program"), None),
        ("architecture", "riscv64", Some("Helm"), Some("Helm")),
        (
            "containerRuntimeVersion",
            "cri-o://1.31",
            Some("--image"),
            None,
        ),
    ] {
        let survey = build_survey(|node| node["status"]["nodeInfo"][field] = value.into());
        assert_only(&decide(&survey, &[], None).obstacles, when_loading);
        assert_only(
            &decide(&survey, &[], Some("lan/naru")).obstacles,
            when_pulling,
        );
    }
}

#[test]
fn addresses_must_be_free_and_in_a_network_of_a_node() {
    let (survey, networks) = (
        build_survey(|_| {}),
        ["10.244.0.0/32", "192.168.56.0/24"]
            .map(|text| text.parse().unwrap())
            .into(),
    );
    for (range, from_api, from_nodes) in [
        ("192.168.56.11-192.168.56.13", None, None),
        ("192.168.56.101/32", None, None),
        ("192.168.56.0/24", Some("address of nuc01"), None),
        (
            "10.244.0.8/30",
            Some("pod network"),
            Some("[192.168.56.0/24]"),
        ),
        ("192.168.56.250-192.168.57.3", None, Some("no network")),
        ("fd00::10/126", None, Some("[]")),
    ] {
        let plan = decide(&survey, &[range], None);
        assert_only(&plan.obstacles, from_api);
        assert_only(&plan.check_networks(&networks), from_nodes);
    }
}

#[test]
fn a_containerd_that_ignores_the_pin_gets_a_warning_unless_it_pulls() {
    let survey = build_survey(|node| {
        node["status"]["nodeInfo"]["containerRuntimeVersion"] = "containerd://1.6.20~ds1".into();
    });
    assert_only(
        &decide(&survey, &[], None).warnings,
        Some("on nuc01 ignores the pin"),
    );
    assert_only(&decide(&survey, &[], Some("lan/naru")).warnings, None);
}

#[test]
fn service_lb_and_a_lone_control_plane_get_a_warning() {
    for (map, key, value, warning) in [
        ("labels", EXCLUDE_LB_LABEL, "", Some("no node may announce")),
        (
            "annotations",
            "k3s.io/node-args",
            r#"["server"]"#,
            Some("ServiceLB"),
        ),
        (
            "annotations",
            "k3s.io/node-args",
            r#"["server","--disable","servicelb"]"#,
            None,
        ),
        ("annotations", "k3s.io/node-args", r#"["agent"]"#, None),
    ] {
        let survey = build_survey(|node| node["metadata"][map][key] = value.into());
        assert_only(&decide(&survey, &[], None).warnings, warning);
    }
}

#[test]
fn beside_metallb_naru_only_announces_for_the_same_services_and_gets_no_pool() {
    let mut survey = build_survey(|_| {});
    let speaker = json!({ "name": "speaker", "image": "lan/metallb/speaker:v0.15.2",
                          "args": ["--port=7472", "--lb-class=lan", IGNORE_EXCLUDE_LB] });
    let speakers = json!({
        "spec": { "template": { "spec": { "containers": [speaker] } } },
        "status": { "desiredNumberScheduled": 1 },
    });
    survey.daemon_sets.push(from_value(speakers).unwrap());
    let Plan {
        settings,
        obstacles,
        ..
    } = decide(&survey, &[], None);
    assert!(settings.only_announces && obstacles.is_empty());
    assert_eq!(
        settings.agent_args,
        ["--load-balancer-class=lan", IGNORE_EXCLUDE_LB]
    );
    assert_eq!(settings.controller_args, ["--load-balancer-class=lan"]);
    let with_pool = decide(&survey, &["192.168.56.8/30"], None);
    assert_only(&with_pool.obstacles, Some("leave out --addresses"));
}

#[test]
fn the_registry_is_remembered_until_an_empty_value_replaces_it() {
    let mut survey = build_survey(|_| {});
    let settings = decide(&survey, &[], Some("lan/naru")).settings;
    for object in &mut survey.objects {
        object.live = Some(object.render(&settings));
    }
    assert_eq!(decide(&survey, &[], None).settings.image, settings.image);
    assert_eq!(decide(&survey, &[], Some("")).settings.registry_image, None);
}

/// Adds a pool. `applied` is the value of `--addresses` for which it was made.
fn add_pool(survey: &mut Survey, name: &str, addresses: &[&str], applied: Option<&str>) {
    let (namespace, name) = name.split_once('/').unwrap();
    let annotations = applied.map(|value| json!({ "naru.dev/addresses": value }));
    let pool = json!({
        "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
        "metadata": { "namespace": namespace, "name": name, "annotations": annotations },
        "spec": { "addresses": addresses },
    });
    survey.pools.push(from_value(pool).unwrap());
}

fn add_service(survey: &mut Survey, name: &str, ip: &str, class: Option<&str>) {
    let service = json!({
        "metadata": { "namespace": "default", "name": name },
        "spec": { "type": "LoadBalancer", "loadBalancerClass": class },
        "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } },
    });
    survey.services.push(from_value(service).unwrap());
}

fn add_gateway(survey: &mut Survey, name: &str, ip: &str, controller: &str) {
    let class = json!({ "metadata": { "name": name }, "spec": { "controllerName": controller } });
    let gateway = json!({
        "metadata": { "namespace": "default", "name": name },
        "spec": { "gatewayClassName": name, "listeners": [] },
        "status": { "addresses": [{ "value": ip }] },
    });
    survey.gateway_classes.push(from_value(class).unwrap());
    survey.gateways.push(from_value(gateway).unwrap());
}

const FIRST_RANGE: &str = "192.168.56.11-192.168.56.19";

/// Returns a cluster whose pool has got a routed range by hand, beside a second pool and other load balancers.
fn build_used_cluster() -> Survey {
    let mut survey = build_survey(|_| {});
    add_pool(
        &mut survey,
        "naru-system/naru",
        &[FIRST_RANGE, "10.9.0.0/30"],
        Some(FIRST_RANGE),
    );
    add_pool(
        &mut survey,
        "metallb-system/lan",
        &["192.168.56.40/30"],
        None,
    );
    add_service(&mut survey, "web", "192.168.56.11", None);
    add_service(&mut survey, "of-lan", "192.168.56.40", None);
    add_service(&mut survey, "of-service-lb", "192.168.56.101", None);
    add_service(&mut survey, "foreign", "192.168.56.90", Some("other"));
    add_gateway(&mut survey, "edge", "10.9.0.1", "naru.dev/naru");
    add_gateway(&mut survey, "foreign", "192.168.56.91", "other");
    survey
}

#[test]
fn a_value_that_loses_addresses_is_refused_and_the_suggested_one_passes_every_check() {
    let survey = build_used_cluster();
    let keeping = "10.9.0.0-10.9.0.3,192.168.56.11-192.168.56.29";
    assert_eq!(
        decide(&survey, &["192.168.56.15-192.168.56.29"], None).obstacles,
        [
            "Service default/web (192.168.56.11) would lose its address",
            "Gateway default/edge (10.9.0.1) would lose its address",
            &format!(
                "to keep these addresses, give --addresses {keeping}; to give them up, add --force"
            ),
        ]
    );
    let plan = decide(&survey, &keeping.split(',').collect_vec(), None);
    assert!(plan.changes_pool);
    let networks = ["192.168.56.0/24".parse().unwrap()].into();
    for texts in [
        &plan.obstacles,
        &plan.warnings,
        &plan.check_networks(&networks),
    ] {
        assert_only(texts, None);
    }
}

#[test]
fn force_gives_addresses_up_with_warnings_but_allows_no_overlap() {
    let decide_with_force = |range: &str| {
        let options = Options {
            addresses: vec![range.to_owned()],
            is_forced: true,
            ..Options::default()
        };
        Plan::decide(
            &options,
            &Programs::from_contents(&[("amd64", "")]),
            &build_used_cluster(),
        )
    };
    let plan = decide_with_force("192.168.56.11/32");
    assert_only(&plan.obstacles, None);
    assert_eq!(
        plan.warnings,
        [
            "--addresses replaces 10.9.0.0-10.9.0.3, which is from an edit of the pool",
            "no pool will have the address of Gateway default/edge (10.9.0.1)",
        ]
    );
    let overlap = decide_with_force("192.168.56.11-192.168.56.40").obstacles;
    assert_only(&overlap, Some("of the pool metallb-system/lan"));
}

#[test]
fn the_same_value_again_leaves_the_edited_pool_alone() {
    for addresses in [&[FIRST_RANGE][..], &[]] {
        let plan = decide(&build_used_cluster(), addresses, None);
        assert!(!plan.changes_pool && plan.obstacles.is_empty() && plan.warnings.is_empty());
    }
}

#[test]
fn a_pool_that_the_controller_would_reject_is_refused() {
    let mut survey = build_survey(|_| {});
    let twice = decide(&survey, &[FIRST_RANGE, "192.168.56.19/32"], None);
    assert_only(&twice.obstacles, Some("name each address once"));
    add_pool(
        &mut survey,
        "metallb-system/naru",
        &["192.168.56.40/30"],
        None,
    );
    let namesake = decide(&survey, &[FIRST_RANGE], None);
    assert_only(&namesake.obstacles, Some("the name of metallb-system/naru"));
}

#[test]
fn addresses_without_a_pool_get_the_way_back_and_count_for_the_controllers_class_only() {
    let mut survey = build_survey(|_| {});
    add_service(&mut survey, "web", "192.168.56.11", None);
    add_service(&mut survey, "dns", "192.168.56.12", Some("lan"));
    let plain = decide(&survey, &[], None);
    assert_only(&plain.obstacles, None);
    assert_only(
        &plain.warnings,
        Some("with --addresses 192.168.56.11-192.168.56.11"),
    );
    assert_only(
        &decide(&survey, &["192.168.56.11/32"], None).obstacles,
        None,
    );
    let settings = Settings {
        controller_args: ["--load-balancer-class", "lan"].map(str::to_owned).into(),
        ..Settings::default()
    };
    for object in &mut survey.objects {
        object.live = Some(object.render(&settings));
    }
    let obstacles = decide(&survey, &["192.168.56.11/32"], None).obstacles;
    assert!(
        obstacles[0].starts_with("Service default/dns"),
        "{obstacles:?}"
    );
}

#[test]
fn an_upgrade_does_not_let_the_controller_make_a_deleted_pool_again() {
    for (has_pool, has_run, keeps_addresses) in [
        (true, true, true),
        (false, false, true),
        (false, true, false),
    ] {
        let mut survey = build_survey(|_| {});
        let settings = decide(&survey, &[FIRST_RANGE], None).settings;
        for object in &mut survey.objects {
            let mut live = object.render(&settings);
            live["status"] = json!({ "availableReplicas": u8::from(has_run) });
            object.live = Some(live);
        }
        if has_pool {
            add_pool(
                &mut survey,
                "naru-system/naru",
                &[FIRST_RANGE],
                Some(FIRST_RANGE),
            );
        }
        let controller = survey.find_installed("Deployment").unwrap();
        let rendered = controller.render(&decide(&survey, &[], None).settings);
        assert_eq!(rendered.to_string().contains(FIRST_RANGE), keeps_addresses);
        assert_eq!(
            decide(&survey, &[FIRST_RANGE], None).changes_pool,
            !has_pool
        );
    }
}
