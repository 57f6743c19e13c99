//! Tests that whole sets of objects, as manifests give them, are translated incrementally and with the same result
//! as by a full translation.

use proptest::prelude::*;

use super::*;
use crate::kubernetes::translate;

fn replace_objects(store: &mut ObjectStore, objects: &KubernetesObjects) {
    assert_eq!(store.replace_all(objects, &|_| false), []);
}

fn from_json<T: DeserializeOwned>(value: Value) -> Arc<WithOrigin<T>> {
    from_json_with(value, |object| object)
}

fn from_json_with<K: DeserializeOwned, T>(value: Value, convert: fn(K) -> T) -> Arc<WithOrigin<T>> {
    Arc::new(WithOrigin {
        origin: SourceLocation::Cluster,
        object: convert(serde_json::from_value(value).expect("an object")),
    })
}

/// Parameters for generating an EndpointSlice with consecutive endpoint IPs.
#[derive(Clone, Debug, PartialEq)]
struct SliceParams {
    service_index: u8,
    first_host: u8,
    endpoint_count: u8,
    /// Selects an irregularity: 0 an invalid address, 1 an extra address, 2 another port name, 3
    /// another port number. Higher values select none.
    irregularity: u8,
}

fn build_slice(name: usize, params: &SliceParams) -> Arc<WithOrigin<CompactEndpointSlice>> {
    let address = |n: u8| match params.irregularity {
        0 => "10.1.1".to_owned(),
        _ => format!("10.1.1.{n}"),
    };
    let endpoint = |n: u8| {
        let mut addresses = vec![address(n)];
        addresses.extend((params.irregularity == 1).then(|| address(n + 100)));
        json!({"addresses": addresses, "conditions": {"ready": !n.is_multiple_of(3)}, "nodeName": format!("nuc{name}")})
    };
    let port = match params.irregularity {
        3 => 8081,
        _ => 8080,
    };
    let endpoints = params.first_host..params.first_host + params.endpoint_count;
    let slice = json!({
        "metadata": {
            "name": format!("s{name}"),
            "labels": {"kubernetes.io/service-name": format!("web{}", params.service_index)},
        },
        "addressType": "IPv4",
        "ports": [{"name": if params.irregularity == 2 { "other" } else { "" }, "port": port}],
        "endpoints": endpoints.map(endpoint).collect::<Vec<_>>(),
    });
    from_json_with(slice, |slice: EndpointSlice| slice.into())
}

fn build_service(n: u8, port: u16, protocol: &str) -> Arc<WithOrigin<Service>> {
    // Services 0 and 1 share an external IP.
    from_json(json!({
        "metadata": {"name": format!("web{n}")},
        "spec": {
            "type": "NodePort",
            "externalIPs": [format!("192.0.2.{}", n / 2)],
            "ports": [{"port": port, "protocol": protocol, "nodePort": 8080}],
        },
    }))
}

fn build_endpoints(n: u8) -> Arc<WithOrigin<Endpoints>> {
    from_json(json!({
        "metadata": {"name": format!("web{n}")},
        "subsets": [{"addresses": [{"ip": format!("10.2.2.{n}")}], "ports": [{"port": 8080}]}],
    }))
}

#[derive(Clone, Debug)]
enum Step {
    /// Creates or replaces the EndpointSlice with this index.
    PutSlice(usize, SliceParams),
    DeleteSlice(usize),
    SetServicePort(u8, u16),
    ToggleEndpoints(u8),
    /// Translates the objects and compares the result with a full translation.
    Translate,
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let params = (0_u8..4, 0_u8..6, 0_u8..4, 0_u8..12);
    let params = params.prop_map(|(service, first, count, quirk)| SliceParams {
        service_index: service,
        first_host: first,
        endpoint_count: count,
        irregularity: quirk,
    });
    prop_oneof![
        8 => (0_usize..5, params).prop_map(|(name, params)| Step::PutSlice(name, params)),
        2 => (0_usize..5).prop_map(Step::DeleteSlice),
        1 => (0_u8..3, 8078_u16..8082).prop_map(|(n, port)| Step::SetServicePort(n, port)),
        1 => (0_u8..3).prop_map(Step::ToggleEndpoints),
        8 => Just(Step::Translate),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn incremental_translation_matches_full_translation(steps in prop::collection::vec(step_strategy(), 1..24)) {
        let options = TranslateOptions::default();
        let (mut store, mut cache) = (empty_store(), TranslationCache::default());
        let mut reference = empty_store();
        let mut slices = BTreeMap::new();
        // An SCTP node port exists only if all endpoints listen on that same port.
        let protocols = ["TCP", "SCTP", "UDP"];
        let mut objects = KubernetesObjects {
            services: (0..3).map(|n| build_service(n, 8080, protocols[usize::from(n)])).collect(),
            ..KubernetesObjects::default()
        };
        for step in steps {
            match step {
                Step::PutSlice(name, params) => {
                    slices.insert(name, build_slice(name, &params));
                }
                Step::DeleteSlice(name) => {
                    slices.remove(&name);
                }
                Step::SetServicePort(n, port) => {
                    let n = usize::from(n);
                    objects.services[n] = build_service(n as u8, port, protocols[n]);
                }
                Step::ToggleEndpoints(n) => {
                    let existed = objects.endpoints.pop().is_some();
                    objects.endpoints.extend((!existed).then(|| build_endpoints(n)));
                }
                Step::Translate => {
                    // Objects read from files are not sorted by name.
                    objects.slices = slices.values().rev().cloned().collect();
                    replace_objects(&mut store, &objects);
                    replace_objects(&mut reference, &objects);
                    let incremental = store.translate(&mut cache);
                    prop_assert_eq!(&incremental, &reference.translate(&mut TranslationCache::default()));
                    if let Ok(full) = translate(&objects, &options, &mut TranslationCache::default()) {
                        prop_assert_eq!(incremental, Ok(full));
                    }
                }
            }
        }
    }
}

/// Ensures that the incremental path is used at all. Otherwise the property test above would pass
/// trivially.
#[test]
fn changed_and_new_slices_are_translated_incrementally() {
    let params = |service: u8, first: u8| SliceParams {
        service_index: service,
        first_host: first,
        endpoint_count: 3,
        irregularity: 4,
    };
    let mut objects = KubernetesObjects {
        services: vec![build_service(0, 80, "TCP")],
        slices: (0..3)
            .map(|n| build_slice(n, &params(n as u8, 0)))
            .collect(),
        ..KubernetesObjects::default()
    };
    let (mut store, mut cache) = (empty_store(), TranslationCache::default());
    replace_objects(&mut store, &objects);
    let mut before = store.translate(&mut cache).expect("valid");
    let mut assert_incremental = |objects: &KubernetesObjects| {
        replace_objects(&mut store, objects);
        let (loaded, validation) = store
            .translate_incrementally(&mut cache)
            .expect("only endpoints changed");
        let after = store.record_validation(loaded, validation).expect("valid");
        assert_ne!(after.desired, before.desired);
        before = after;
    };
    objects.slices[0] = build_slice(0, &params(0, 2));
    assert_incremental(&objects);
    objects.slices.push(build_slice(3, &params(0, 5)));
    assert_incremental(&objects);
}

#[test]
fn a_new_node_takes_its_node_ports_from_an_external_ip() {
    let with_external_ip = from_json(json!({
        "metadata": {"name": "other"},
        "spec": {"externalIPs": ["192.0.2.9"], "ports": [{"port": 8080}]},
    }));
    let mut objects = KubernetesObjects {
        services: vec![build_service(0, 80, "TCP"), with_external_ip],
        ..KubernetesObjects::default()
    };
    let (mut store, mut cache) = (empty_store(), TranslationCache::default());
    replace_objects(&mut store, &objects);
    store.translate(&mut cache).expect("valid");
    for (number, is_contested) in [(8, false), (9, true)] {
        objects.nodes.push(from_json(json!({
            "metadata": {"name": format!("nuc{number}")},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]},
        })));
        replace_objects(&mut store, &objects);
        let loaded = store.translate(&mut cache).expect("valid");
        let has_warning = format!("{:?}", loaded.warnings).contains("a node port");
        assert_eq!(has_warning, is_contested);
    }
}
