//! Tests that incremental translation gives the same result as a full translation, for any sequence
//! of changes.

use k8s_openapi::api::{
    core::v1::{Endpoints, Service},
    discovery::v1::EndpointSlice,
};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::{SourceLocation, kubernetes::translate};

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
enum Event {
    /// Creates or replaces the EndpointSlice with this index.
    PutSlice(usize, SliceParams),
    DeleteSlice(usize),
    SetServicePort(u8, u16),
    ToggleEndpoints(u8),
    /// Translates the objects and compares the result with a full translation.
    Translate,
}

fn event_strategy() -> impl Strategy<Value = Event> {
    let params = (0_u8..4, 0_u8..6, 0_u8..4, 0_u8..12);
    let params = params.prop_map(|(service, first, count, quirk)| SliceParams {
        service_index: service,
        first_host: first,
        endpoint_count: count,
        irregularity: quirk,
    });
    prop_oneof![
        8 => (0_usize..5, params).prop_map(|(name, params)| Event::PutSlice(name, params)),
        2 => (0_usize..5).prop_map(Event::DeleteSlice),
        1 => (0_u8..3, 8078_u16..8082).prop_map(|(n, port)| Event::SetServicePort(n, port)),
        1 => (0_u8..3).prop_map(Event::ToggleEndpoints),
        8 => Just(Event::Translate),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn incremental_translation_matches_full_translation(events in prop::collection::vec(event_strategy(), 1..24)) {
        let options = TranslateOptions::default();
        let mut cache = TranslationCache::default();
        let mut slices = BTreeMap::new();
        // An SCTP node port exists only if all endpoints listen on that same port.
        let protocols = ["TCP", "SCTP", "UDP"];
        let mut objects = KubernetesObjects {
            services: (0..3).map(|n| build_service(n, 8080, protocols[usize::from(n)])).collect(),
            ..KubernetesObjects::default()
        };
        for event in events {
            match event {
                Event::PutSlice(name, params) => {
                    slices.insert(name, build_slice(name, &params));
                }
                Event::DeleteSlice(name) => {
                    slices.remove(&name);
                }
                Event::SetServicePort(n, port) => {
                    let n = usize::from(n);
                    objects.services[n] = build_service(n as u8, port, protocols[n]);
                }
                Event::ToggleEndpoints(n) => {
                    let existed = objects.endpoints.pop().is_some();
                    objects.endpoints.extend((!existed).then(|| build_endpoints(n)));
                }
                Event::Translate => {
                    // Objects read from files are not sorted by name.
                    objects.slices = slices.values().rev().cloned().collect();
                    let full = translate(objects.clone(), &options, &mut TranslationCache::default());
                    prop_assert_eq!(translate(objects.clone(), &options, &mut cache), full);
                }
            }
        }
    }
}

/// Ensures that the incremental path is used at all. Otherwise the property test above would pass
/// trivially.
#[test]
fn changed_and_new_slices_are_translated_incrementally_unless_a_name_is_repeated() {
    let params = |service: u8, first: u8| SliceParams {
        service_index: service,
        first_host: first,
        endpoint_count: 3,
        irregularity: 4,
    };
    let mut objects = KubernetesObjects {
        services: (0..3).map(|n| build_service(n, 80, "TCP")).collect(),
        slices: (0..3)
            .map(|n| build_slice(n, &params(n as u8, 0)))
            .collect(),
        ..KubernetesObjects::default()
    };
    let (options, mut cache) = (TranslateOptions::default(), TranslationCache::default());
    assert!(
        cache
            .translate_incrementally(objects.clone(), &options)
            .is_none()
    );
    // Keep one Service, because all three use the same node port.
    objects.services.truncate(1);
    let before = translate(objects.clone(), &options, &mut cache).expect("valid");
    objects.slices[0] = build_slice(0, &params(0, 2));
    let after = cache
        .translate_incrementally(objects.clone(), &options)
        .expect("only endpoints changed");
    assert_ne!(after.desired, before.desired);
    objects.slices.push(build_slice(3, &params(0, 5)));
    assert!(
        cache
            .translate_incrementally(objects.clone(), &options)
            .is_some()
    );
    let (mut with_slice, mut with_service) = (objects.clone(), objects.clone());
    with_slice.slices.push(build_slice(1, &params(0, 9)));
    with_service.services.push(build_service(0, 81, "UDP"));
    for with_duplicate in [with_slice, with_service] {
        translate(objects.clone(), &options, &mut cache).expect("valid");
        assert!(translate(with_duplicate, &options, &mut cache).is_err());
    }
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
    let (options, mut cache) = (TranslateOptions::default(), TranslationCache::default());
    translate(objects.clone(), &options, &mut cache).expect("valid");
    for (number, is_contested) in [(8, false), (9, true)] {
        objects.nodes.push(from_json(json!({
            "metadata": {"name": format!("nuc{number}")},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]},
        })));
        let loaded = translate(objects.clone(), &options, &mut cache).expect("valid");
        let has_warning = format!("{:?}", loaded.warnings).contains("a node port");
        assert_eq!(has_warning, is_contested);
    }
}
