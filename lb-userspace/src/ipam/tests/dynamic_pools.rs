//! Pools that follow a prefix, or take addresses by DHCP.

use serde_json::{Value, json};

use super::*;
use crate::{
    election::{self, Advertised},
    ipam::{lessees, usage},
};

fn world(annotation: &str, addresses: &str) -> World {
    let name = format!("home, annotations: {{naru.dev/{annotation}: eth0}}");
    World::default().pool(&name, &format!("addresses: ['{addresses}']"))
}

fn with_status(world: World, ip: &str) -> World {
    let status = format!("}}\nstatus: {{loadBalancer: {{ingress: [{{ip: '{ip}'}}]}}");
    world.service_with("web", "", &status)
}

fn knowing(world: &World, learned: Value, ledger: &Ledger, by: Authority<'_>) -> Assignment {
    let mut desired = world.desired();
    desired.learned = serde_json::from_value(learned).unwrap();
    assign(&desired, ledger, by)
}

fn fresh(world: &World, learned: Value) -> Assignment {
    knowing(world, learned, &Ledger::default(), Authority::This)
}

fn prefixes(all: &[&str]) -> Value {
    json!({"prefixes": {"eth0": all}})
}

#[test]
fn a_new_prefix_changes_no_suffix_and_the_old_one_is_served_on() {
    let world = world("prefix-from", "::100-::1ff").service("web");
    let none = fresh(&world, prefixes(&[]));
    assert!(has(&none, "web").contains("eth0"));
    let world = world
        .service("aaa")
        .service_with("dns", "", ", loadBalancerIP: '::153'");
    let both = prefixes(&["3fff:2::", "3fff:1::"]);
    let now = knowing(&world, both, &none.ledger, Authority::This);
    let all = ["web", "aaa", "dns"].map(|it| has(&now, it));
    assert_eq!(all, ["3fff:2::100", "3fff:2::101", "3fff:2::153"]);
    let subjects = election::subjects(&now.desired);
    let old = &subjects[&"3fff:1::100".parse().unwrap()];
    assert_eq!(
        (old.addresses.len(), &old.advertised),
        (2, &Advertised::By(vec![]))
    );
    assert_eq!(old.key.to_string(), "::100", "the same node is elected");
    let pool = &usage(&now)[0];
    assert_eq!(
        (pool.size.v6, pool.in_use.v6, pool.deprecated.len()),
        (256, 3, 3)
    );
}

#[test]
fn the_status_keeps_the_suffix_for_a_controller_that_starts() {
    let world = with_status(world("prefix-from", "::100-::1ff"), "3fff:1::142");
    for by in [Authority::This, Authority::Source] {
        for (all, expected) in [(&[][..], "3fff:1::142"), (&["3fff:2::"], "3fff:2::142")] {
            let now = knowing(&world, prefixes(all), &Ledger::default(), by);
            assert_eq!(has(&now, "web"), expected);
        }
    }
}

#[test]
fn a_suffix_takes_no_address_of_a_host_or_of_a_fixed_pool() {
    let world = world("prefix-from", "::100-::1ff").service("web");
    let mut desired = world.desired();
    desired.learned = serde_json::from_value(prefixes(&["3fff:1::"])).unwrap();
    desired.hosts.insert("3fff:1::100".parse().unwrap());
    desired
        .unusable
        .insert("3fff:1::101".parse().unwrap(), String::new());
    let now = assign(&desired, &Ledger::default(), Authority::This);
    assert_eq!(has(&now, "web"), "3fff:1::102");
    let world = world.pool("other", "addresses: ['3fff:1::/112']");
    assert!(has(&fresh(&world, prefixes(&["3fff:1::"])), "web").contains("overlap"));
}

#[test]
fn a_service_has_the_address_of_its_lease_and_no_other() {
    let world = with_status(world("dhcp", "10.0.0.0/24"), "10.0.0.7");
    let lease = |it: Value| json!({"leases": {"home/default/web": it}});
    let first = fresh(&world, json!({}));
    assert_eq!(has(&first, "web"), "10.0.0.7", "nothing is known yet");
    assert_eq!(
        lessees(&first)["home/default/web"].wish,
        Some([10, 0, 0, 7].into())
    );
    for (outcome, by, expected) in [
        (json!({"Err": "now"}), Authority::Other("nuc01"), "waiting"),
        (json!({"Ok": "10.0.0.9"}), Authority::This, "10.0.0.9"),
        (
            json!({"Ok": "10.0.0.9"}),
            Authority::Source,
            "the DHCP server gives",
        ),
        (
            json!({"Err": "now"}),
            Authority::This,
            "it has no lease now",
        ),
        (
            json!({"Err": "now"}),
            Authority::Source,
            "it has no lease now",
        ),
    ] {
        let now = knowing(&world, lease(outcome), &first.ledger, by);
        assert!(
            has(&now, "web").starts_with(expected),
            "{}",
            has(&now, "web")
        );
        assert_eq!(lessees(&now).len(), 1);
    }
}

#[test]
fn only_services_that_need_a_lease_have_a_client_and_sharers_have_one() {
    let world = world("dhcp", "10.0.0.0/24")
        .pool("later", "addresses: [10.1.0.0/24, 'fd00::/120']")
        .service("web")
        .service_with("fixed", &asking("later"), "")
        .service_with("six", "", ", ipFamilies: [IPv6]")
        .service_with("tcp", &sharing("dns"), "")
        .service_with("udp", &sharing("dns"), ", ports: [{port: 53}]");
    let now = fresh(&world, json!({"leases": {"home:dns": {"Ok": "10.0.0.9"}}}));
    let clients: Vec<_> = lessees(&now).into_keys().collect();
    assert_eq!(clients, ["home/default/web", "home:dns"]);
    let all = ["fixed", "six", "tcp", "udp"].map(|it| has(&now, it));
    assert_eq!(all, ["10.1.0.0", "fd00::", "10.0.0.9", "10.0.0.9"]);
    assert!(has(&now, "web").starts_with("waiting"));
}

#[test]
fn a_pool_whose_annotation_cannot_work_is_refused() {
    for (annotation, addresses, expected) in [
        ("prefix-from", "fd00::/120", "::100-::1ff"),
        ("prefix-from", "::1:0:0:0-1::", "64 bits"),
        ("dhcp", "fd00::/120", "no IPv4 range"),
        (
            "dhcp: 'eth 0', a",
            "10.0.0.0/24",
            "not the name of an interface",
        ),
    ] {
        let error = manifest::parse("a.yaml", &world(annotation, addresses).0[0]).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
