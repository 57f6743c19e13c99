//! Tests of conflicts over the frontends of external IPs.

use super::*;

/// Translates the store, and returns the Services that are served at external IP `ip`.
fn served_at(store: &mut ObjectStore, cache: &mut TranslationCache, ip: &str) -> Vec<String> {
    let desired = store
        .translate(cache)
        .expect("a conflict is not fatal")
        .desired;
    let ports = desired.services.iter().filter(|(_, port)| {
        let mut frontends = port.external_ip_frontends.iter();
        frontends.any(|frontend| frontend.addr.ip().to_string() == ip)
    });
    ports.map(|(name, _)| name.0.clone()).collect()
}

#[test]
fn the_service_that_has_an_external_ip_keeps_it_through_updates_and_relists() {
    let (store, cache) = (&mut empty_store(), &mut TranslationCache::default());
    store.services.apply_event(service_event("m", json!({}), A));
    store.services.apply_event(service_event("b", json!({}), B));
    assert_eq!(served_at(store, cache, A), ["default/m:80"]);
    for name in ["a", "b", "z", "m"] {
        store
            .services
            .apply_event(service_event(name, json!({"touched": "yes"}), A));
        assert_eq!(served_at(store, cache, A), ["default/m:80"], "{name}");
    }
    for pod in ["10.244.1.2", "10.244.1.3"] {
        store.endpoint_slices.apply_event(slice_event("a", pod));
        assert_eq!(served_at(store, cache, A), ["default/m:80"], "{pod}");
    }
    for (names, winner) in [(&["a", "m"][..], "default/m:80"), (&["a"], "default/a:80")] {
        store.services.apply_event(Ok(Event::Init));
        for name in names {
            let listed = with_event_type(service_event(name, json!({}), A), Event::InitApply);
            store.services.apply_event(listed);
        }
        store.services.apply_event(Ok(Event::InitDone));
        assert_eq!(served_at(store, cache, A), [winner]);
    }
}

#[test]
fn the_service_that_changed_first_gets_an_external_ip_after_a_restart() {
    for [older, younger] in [["a", "m"], ["m", "a"]] {
        let store = &mut empty_store();
        for (year, name) in [(2025, older), (2026, younger)] {
            let service = with_timestamps(service_json(name, json!({}), A), 2020, year);
            store.services.apply_event(apply_event(service));
        }
        let served = served_at(store, &mut TranslationCache::default(), A);
        assert_eq!(served, [format!("default/{older}:80")]);
    }
}

#[test]
fn an_older_external_ip_loses_one_frontend_to_a_cluster_ip_even_beside_kube_proxy() {
    for coexists_with_kube_proxy in [false, true] {
        let options = TranslateOptions {
            coexists_with_kube_proxy,
            ..TranslateOptions::default()
        };
        let (store, cache) = (&mut synced_store(options), &mut TranslationCache::default());
        let mut squatter = with_timestamps(service_json("a", json!({}), A), 2020, 2020);
        squatter["spec"]["ports"] =
            json!([{"name": "dns", "port": 53}, {"name": "web", "port": 80}]);
        store.services.apply_event(apply_event(squatter));
        assert_eq!(served_at(store, cache, A).len(), 2);

        let dns =
            json!({"metadata": {"name": "dns"}, "spec": {"clusterIP": A, "ports": [{"port": 53}]}});
        store
            .services
            .apply_event(apply_event(with_timestamps(dns, 2026, 2026)));
        for cache in [cache, &mut TranslationCache::default()] {
            assert_eq!(served_at(store, cache, A), ["default/a:web"]);
        }
        let loaded = translate_store(store);
        let has_dns = service_names(&loaded).contains(&"default/dns:53".to_owned());
        assert_eq!(has_dns, !coexists_with_kube_proxy);
        assert_eq!(
            loaded.warnings[0].to_string(),
            "cluster: Service default/a: it is not served at 192.168.56.11:53/tcp, which is already \
             taken as the cluster IP of Service default/dns; use another external IP or port"
        );
    }
}
