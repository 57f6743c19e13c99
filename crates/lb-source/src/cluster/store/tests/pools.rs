//! Pools that are at odds with each other, while this runs and after a start.

use super::*;

/// A cluster in which addresses are from pools, and a Service has one of a pool of this name.
fn pooled(services: &[(&str, &str, &str)]) -> Kept {
    let mut kept = listed(Terms {
        pooled: true,
        ..Terms::default()
    });
    for (name, pool, ip) in services {
        kept.services.take(applied(json!({
            "metadata": {
                "name": name,
                "namespace": "default",
                "annotations": {"metallb.io/ip-allocated-from-pool": pool},
            },
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.10", "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip}]}},
        })));
    }
    kept
}

/// The ranges of a pool that counts.
fn ranges(kept: &mut Kept, name: &str) -> Vec<String> {
    let pools = outcome(kept).desired.pools;
    let pool = pools.get(name).into_iter();
    pool.flat_map(|it| it.ranges.iter().map(ToString::to_string))
        .collect()
}

#[test]
fn an_edit_that_was_refused_is_refused_after_a_restart_too() {
    let a = |range, edited| applied(dated(pool("a", range), 2024, edited));
    let b = || applied(dated(pool("b", "192.0.2.14-192.0.2.16"), 2025, 2025));
    let services = [("one", "a", "192.0.2.11"), ("web", "b", "192.0.2.16")];
    let mut running = pooled(&services);
    running.pools.take(a("192.0.2.11-192.0.2.12", 2024));
    running.pools.take(b());
    outcome(&mut running);
    running.pools.take(a("192.0.2.11-192.0.2.14", 2026));
    assert_eq!(ranges(&mut running, "a"), ["192.0.2.11-192.0.2.12"]);

    let mut anew = pooled(&services);
    anew.pools.take(a("192.0.2.11-192.0.2.14", 2026));
    anew.pools.take(b());
    for kept in [&mut running, &mut anew] {
        assert_eq!(ranges(kept, "b"), ["192.0.2.14-192.0.2.16"]);
        let notes = outcome(kept).notes;
        let of_a = notes.iter().find(|it| it.refused).expect("a note");
        assert!(of_a.object.ends_with("/a"), "{of_a}");
        assert!(of_a.what.contains("/b"), "{of_a}");
    }
    // What it was before is not known any more, but who has what of it.
    assert_eq!(ranges(&mut anew, "a"), ["192.0.2.11-192.0.2.11"]);
}

#[test]
fn a_pool_and_metallbs_config_map_give_way_as_two_pools_do() {
    let web = [("web", "lan", "192.0.2.12")];
    let map = || legacy(dated(config_map("192.0.2.11-192.0.2.13"), 2024, 2024));
    let of = |name, year| applied(dated(pool(name, "192.0.2.13-192.0.2.19"), year, year));
    // Of the same name, or over the same addresses.
    for name in ["lan", "over"] {
        let mut running = pooled(&web);
        running.legacy.take(map());
        outcome(&mut running);
        running.pools.take(of(name, 2025));
        let mut anew = pooled(&web);
        anew.pools.take(of(name, 2025));
        anew.legacy.take(map());
        for kept in [&mut running, &mut anew] {
            assert_eq!(ranges(kept, "lan"), ["192.0.2.11-192.0.2.13"], "{name}");
        }
        // It counts once the ConfigMap is gone, as when that was converted.
        running.legacy.take(instead(map(), Event::Delete));
        assert_eq!(ranges(&mut running, name), ["192.0.2.13-192.0.2.19"]);
    }
    // The ConfigMap is the one that was written last.
    let mut anew = pooled(&web);
    anew.pools.take(of("over", 2020));
    anew.legacy.take(map());
    assert_eq!(ranges(&mut anew, "over"), ["192.0.2.13-192.0.2.19"]);
    assert_eq!(ranges(&mut anew, "lan"), ["192.0.2.12-192.0.2.12"]);
}
