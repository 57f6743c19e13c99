//! Properties of `compile`, against plain descriptions of what they mean.

use std::{
    collections::{BTreeSet, HashSet},
    net::IpAddr,
};

use lb_common::{Algorithm, Backend, BackendId, Protocol, maglev};
use lb_model::{Condition, Endpoint, Service, TrafficPolicy};
use proptest::prelude::*;

use super::*;

mod capacity;
mod forwarding_path;

/// The services' own addresses, their cluster IPs, and their pods.
const VIPS: [u8; 3] = [192, 0, 2];
const CLUSTER: [u8; 3] = [10, 96, 0];
const PODS: [u8; 3] = [10, 0, 0];

fn addr([a, b, c]: [u8; 3], ip: u8, port: u16) -> SocketAddr {
    SocketAddr::from(([a, b, c, ip], port))
}

fn pod(ip: u8, weight: u32, condition: Condition) -> (SocketAddr, Endpoint) {
    let endpoint = Endpoint {
        weight,
        condition,
        ..Endpoint::default()
    };
    (addr(PODS, ip, 8080), endpoint)
}

/// A service at its own addresses and cluster IPs of these numbers.
fn at(ips: &BTreeSet<u8>, protocol: Protocol, service: Service) -> Service {
    let frontends = |net| {
        let frontend = move |&ip: &u8| lb_model::Frontend {
            addr: addr(net, ip, 80),
            protocol,
        };
        ips.iter().map(frontend).collect()
    };
    Service {
        frontends: frontends(VIPS),
        cluster: frontends(CLUSTER),
        ..service
    }
}

fn service() -> impl Strategy<Value = Service> {
    let policy = || prop_oneof![Just(TrafficPolicy::Cluster), Just(TrafficPolicy::Local)];
    let condition = prop_oneof![4 => Just(Condition::Ready), 1 => Just(Condition::Draining)];
    (
        prop::collection::btree_set(any::<u8>(), 1..3),
        prop_oneof![Just(Protocol::Tcp), Just(Protocol::Udp)],
        prop_oneof![7 => Just(Algorithm::RoundRobin), 3 => Just(Algorithm::Maglev)],
        (policy(), policy()),
        prop::collection::btree_map(0_u8..12, (0_u32..5, condition), 0..6),
    )
        .prop_map(|(ips, protocol, algorithm, policies, pods)| {
            let pods = pods.into_iter();
            let service = Service {
                algorithm,
                maglev_slots: maglev::LADDER[0],
                external_policy: policies.0,
                internal_policy: policies.1,
                endpoints: pods
                    .map(|(ip, (weight, condition))| pod(ip, weight, condition))
                    .collect(),
                ..Service::default()
            };
            at(&ips, protocol, service)
        })
}

fn name(n: u8) -> ServiceName {
    ServiceName(format!("default/s{n:02}:80"))
}

/// `192.0.2.1:80` over TCP.
pub(super) fn tcp(addr: &str) -> lb_model::Frontend {
    lb_model::Frontend {
        addr: addr.parse().expect("address"),
        protocol: Protocol::Tcp,
    }
}

/// Services that are called by their places.
pub(super) fn named(services: &[Service]) -> Desired {
    let services = (0..).zip(services);
    Desired {
        services: services.map(|(n, it)| (name(n), it.clone())).collect(),
        ..Desired::default()
    }
}

/// Services by number; a frontend that an earlier one has is left out.
fn state(services: &BTreeMap<u8, Service>) -> Desired {
    let mut used = HashSet::new();
    let services = services.iter().map(|(&n, service)| {
        let mut service = service.clone();
        service.frontends.retain(|it| used.insert(*it));
        service.cluster.retain(|it| used.insert(*it));
        (name(n), service)
    });
    Desired {
        services: services.collect(),
        ..Desired::default()
    }
}

fn surroundings() -> Surroundings {
    Surroundings {
        local_endpoints: (0..4).map(|n| [10, 0, 0, n].into()).collect(),
        sockets: true,
        ..Surroundings::default()
    }
}

/// Every slot of every table in force, with the service that has it.
fn slots_of(tables: &OrdMap<u32, SlotTable>) -> Vec<u32> {
    tables
        .values()
        .flat_map(|t| t.offset()..t.offset() + t.len())
        .collect()
}

fn identity(backend: &Backend) -> (Addr, u16, u8, u8) {
    (
        backend.addr,
        backend.port.get(),
        backend.protocol,
        backend.mode,
    )
}

/// Puts `image` in force on top of `before`; what is given up does not rest.
pub(super) fn apply(before: &InUse, image: &MapImage) -> InUse {
    let mut after = InUse::of(image);
    for backend in before.backends.iter() {
        if after.backends.get(backend.id.index()).is_none() {
            let mut dead = *backend;
            dead.alive = 0;
            after.backends.insert(dead);
        }
    }
    // Those of backends that are gone stay for some seconds.
    for (&addr, &primary) in &before.primaries {
        after.primaries.entry(addr).or_insert(primary);
    }
    after
}

fn history() -> impl Strategy<Value = Vec<BTreeMap<u8, Service>>> {
    let states = prop::collection::btree_map(0_u8..8, service(), 0..6);
    prop::collection::vec(states, 1..5)
}

proptest! {
    #[test]
    fn what_lives_on_keeps_its_number_and_what_is_new_disturbs_nothing(states in history()) {
        let mut in_use = InUse::default();
        for services in states {
            let desired = state(&services);
            let image = compile(&desired, &surroundings(), &in_use).expect("fits");
            let live = || in_use.backends.iter().filter(|backend| backend.alive != 0);
            for backend in image.backends.values() {
                prop_assert!(backend.id.index() > 0 && backend.alive == Backend::ALIVE);
                let before = live().find(|old| identity(old) == identity(backend));
                match before {
                    Some(old) => prop_assert_eq!(old.id, backend.id),
                    None => {
                        // A new one takes no id that any flow may remember.
                        let known = |old: &&Backend| old.id.index() == backend.id.index();
                        let former = in_use.backends.iter().find(known);
                        prop_assert!(former.is_none_or(|old| old.alive == 0));
                        let generation = former.map_or(0, |old| old.id.generation() + 1);
                        prop_assert_eq!(backend.id.generation(), generation);
                    }
                }
            }
            // No slot is in two tables, and a table that moved or is new lies on no
            // slot that is in use, even by a service that goes.
            let all = slots_of(&image.services);
            let distinct: HashSet<_> = all.iter().collect();
            prop_assert_eq!(all.len(), distinct.len());
            let occupied: HashSet<_> = slots_of(&in_use.services).into_iter().collect();
            for (index, table) in &image.services {
                if in_use.services.get(index) == Some(table) {
                    continue;
                }
                let same_place = in_use
                    .services
                    .get(index)
                    .is_some_and(|old| old.len() == table.len() && old.algorithm() == table.algorithm());
                // One without slots may say why there are none.
                prop_assert!(!same_place || table.is_empty(), "moved without need");
                let range = table.offset()..table.offset() + table.len();
                prop_assert!(range.into_iter().all(|slot| !occupied.contains(&slot)));
            }
            for (frontend, entry) in &image.frontends {
                prop_assert!(image.services.contains_key(&entry.service()));
                prop_assert!(image.addresses[&frontend.addr].contains(AddressUse::VIP));
                prop_assert!(image.internal.contains_key(frontend));
            }
            for (frontend, index) in &image.internal {
                prop_assert!(image.services.contains_key(index));
                let cluster = !image.frontends.contains_key(frontend);
                prop_assert!(!cluster || !image.addresses.contains_key(&frontend.addr));
            }
            in_use = apply(&in_use, &image);
            let again = compile(&desired, &surroundings(), &in_use).expect("fits");
            prop_assert_eq!(image, again, "what is in force changes");
        }
    }

    #[test]
    fn other_services_are_left_alone(
        services in prop::collection::btree_map(0_u8..8, service(), 2..6),
        gone in any::<prop::sample::Index>(),
        new in service(),
    ) {
        // Frontends of their own, so that no change of one changes another.
        let alone = |(n, it): (u8, Service)| (n, at(&[n].into(), Protocol::Tcp, it));
        let mut services: BTreeMap<u8, Service> = services.into_iter().map(alone).collect();
        let first = compile(&state(&services), &surroundings(), &InUse::default()).expect("fits");
        let in_use = InUse::of(&first);
        let gone = *services.keys().nth(gone.index(services.len())).expect("one");
        services.remove(&gone);
        services.extend([alone((100, new))]);
        let second = compile(&state(&services), &surroundings(), &in_use).expect("fits");
        for (index, known) in &first.names {
            if *known == name(gone) {
                prop_assert!(!second.services.contains_key(index));
                continue;
            }
            prop_assert_eq!(second.names.get(index), Some(known));
            prop_assert_eq!(second.services[index], first.services[index]);
            let at = first.services[index].offset();
            if !first.services[index].is_empty() {
                prop_assert_eq!(&second.tables[&at], &first.tables[&at]);
            }
        }
    }

    #[test]
    fn only_endpoints_that_may_take_new_flows_have_slots(service in service()) {
        let service = Service {
            external_policy: TrafficPolicy::Cluster,
            internal_policy: TrafficPolicy::Cluster,
            ..service
        };
        let desired = state(&[(0, service.clone())].into());
        let image = compile(&desired, &surroundings(), &InUse::default()).expect("fits");
        let slots = image.tables.values().flat_map(|slots| slots.iter());
        let named = slots.map(|slot| image.backends[&slot.current().index()].addr.to_ip());
        let named: BTreeSet<IpAddr> = named.collect();
        let with = |wanted| -> BTreeSet<IpAddr> {
            let all = service.endpoints.iter();
            let all = all.filter(|(_, it)| it.weight > 0 && it.condition == wanted);
            all.map(|(at, _)| at.ip()).collect()
        };
        let ready = with(Condition::Ready);
        prop_assert_eq!(named, if ready.is_empty() { with(Condition::Draining) } else { ready });
        prop_assert_eq!(image.backends.len(), service.endpoints.len());
    }
}

fn one(n: u8) -> BTreeMap<u8, Service> {
    BTreeMap::from([(n, plain(n))])
}

/// A service of one address and one pod.
fn plain(n: u8) -> Service {
    let service = Service {
        endpoints: [pod(n, 1, Condition::Ready)].into(),
        ..Service::default()
    };
    at(&[n].into(), Protocol::Tcp, service)
}

#[test]
fn what_rests_is_not_given_out() {
    let in_use = InUse {
        resting_services: BTreeSet::from([0, 1]),
        resting_backends: BTreeSet::from([1, 3]),
        resting_slots: BTreeMap::from([(0, 5), (6, 10)]),
        ..InUse::default()
    };
    let image = compile(&state(&one(1)), &surroundings(), &in_use).expect("fits");
    assert_eq!(image.services.keys().collect::<Vec<_>>(), [&2]);
    assert_eq!(image.backends.keys().collect::<Vec<_>>(), [&2]);
    assert_eq!(image.services[&2].offset(), 5, "the gap of one slot");
}

#[test]
fn the_place_of_a_backend_that_connections_go_on_with_is_given_out_last() {
    let first = compile(&state(&one(1)), &surroundings(), &InUse::default()).expect("fits");
    let gone = apply(&InUse::of(&first), &MapImage::default());
    let index = |in_use: &InUse| {
        let image = compile(&state(&one(2)), &surroundings(), in_use).expect("fits");
        let id = image.backends.values().next().expect("one").id;
        let addresses = image.addresses.iter();
        let local = addresses.filter(|(_, usage)| usage.contains(AddressUse::LOCAL_BACKEND));
        (id.to_string(), local.count())
    };
    assert_eq!(index(&gone), ("1.1".into(), 1));
    let mut gone = InUse {
        leaves_gone: true,
        ..gone
    };
    assert_eq!(
        index(&gone),
        ("2.0".into(), 2),
        "replies still come from it"
    );
    for index in 2..MAX_BACKENDS as u32 {
        let mut dead = *gone.backends.get(1).expect("there");
        dead.id = BackendId::new(index, 1);
        gone.backends.insert(dead);
    }
    assert_eq!(index(&gone).0, "1.1", "better than none");
}

#[test]
fn an_index_goes_to_one_of_two_services_that_were_one() {
    let joined = at(&[1, 2].into(), Protocol::Tcp, plain(1));
    let joined = state(&[(1, joined)].into());
    let first = compile(&joined, &surroundings(), &InUse::default()).expect("fits");
    let in_use = InUse::of(&first);
    let parted = BTreeMap::from([(1, plain(1)), (2, plain(2))]);
    let image = compile(&state(&parted), &surroundings(), &in_use).expect("fits");
    let indices: BTreeSet<_> = image.frontends.values().map(|it| it.service()).collect();
    assert_eq!(indices, BTreeSet::from([0, 1]));
}

#[test]
fn what_does_not_fit_is_named_with_the_remedy() {
    let desired = capacity::large(0..33);
    let error = compile(&desired, &surroundings(), &InUse::default()).expect_err("full");
    let text = error.to_string();
    assert!(text.contains("65537 slots of default/s"), "{text}");
    assert!(text.contains("naru.dev/maglev-slots"), "{text}");

    let mut twice = state(&one(1));
    let service = twice.services[&name(1)].clone();
    twice.services.insert(name(0), service);
    let error = compile(&twice, &surroundings(), &InUse::default()).expect_err("twice");
    assert_eq!(
        error.to_string(),
        "192.0.2.1:80/tcp is a frontend of both default/s00:80 and default/s01:80; \
         remove it from one of them"
    );
}

#[test]
fn the_unhealthy_keep_their_places_and_take_nobody_even_where_all_are() {
    let mut service = plain(1);
    service
        .endpoints
        .extend([pod(2, 1, Condition::Ready), pod(3, 1, Condition::Draining)]);
    let mut desired = state(&[(1, service)].into());
    let slots = |desired: &Desired| {
        let image = compile(desired, &surroundings(), &InUse::default()).expect("fits");
        assert_eq!(image.backends.len(), 3, "old flows go on");
        let all = desired.services.values().flat_map(|it| &it.endpoints);
        let failed = all.filter(|(_, it)| it.condition == Condition::Unhealthy);
        let marked = image.backends.values();
        let marked = marked.filter(|it| it.alive == Backend::FAILED);
        assert_eq!(failed.count(), marked.count());
        let slots = image.tables.values().flat_map(|slots| slots.iter());
        slots
            .map(|slot| image.backends[&slot.current().index()].addr.to_string())
            .collect::<Vec<_>>()
    };
    let mut fall = |ip: u8| {
        let service = desired.services.get_mut(&name(1)).expect("there");
        let endpoint = service.endpoints.get_mut(&addr(PODS, ip, 8080));
        let endpoint = endpoint.expect("there");
        endpoint.condition = Condition::Unhealthy;
        slots(&desired)
    };
    assert_eq!(fall(1), ["10.0.0.2"]);
    // Who ends but still serves is better than nobody.
    assert_eq!(fall(2), ["10.0.0.3"]);
    assert_eq!(fall(3), [""; 0]);
}

#[test]
fn each_family_has_its_own_table_and_its_own_endpoints() {
    let mut desired = state(&one(1));
    let service = desired.services.get_mut(&name(1)).expect("there");
    service.frontends.insert(tcp("[fd00::1]:80"));
    let before = compile(&state(&one(1)), &surroundings(), &InUse::default()).expect("fits");
    let image = compile(&desired, &surroundings(), &InUse::of(&before)).expect("fits");
    let lens: Vec<_> = image.services.values().map(|table| table.len()).collect();
    assert_eq!(lens, [1, 0], "IPv4 as before, IPv6 has no endpoint");
    let names: BTreeSet<_> = image.names.values().collect();
    assert_eq!(names.len(), 1);
    assert_eq!(image.frontends.len(), 2);
}

#[test]
fn node_ports_give_way_to_what_was_given_by_name_and_clash_with_each_other() {
    let node_port = Some(lb_model::NodePort {
        port: 80,
        protocol: Protocol::Tcp,
        families: BTreeSet::from([Family::V4]),
        left_to_kube_proxy: false,
    });
    let mut desired = state(&BTreeMap::from([(1, plain(1)), (2, plain(2))]));
    let ip: IpAddr = [192, 0, 2, 1].into();
    let surroundings = Surroundings {
        node_port_addresses: BTreeSet::from([
            ip,
            [192, 0, 2, 9].into(),
            "fd00::9".parse().expect("ip"),
        ]),
        host_addresses: BTreeSet::from([ip]),
        ..surroundings()
    };
    desired.services.get_mut(&name(2)).expect("two").node_port = node_port.clone();
    let image = compile(&desired, &surroundings, &InUse::default()).expect("fits");
    let of = |text: &str| {
        let entry = image.frontends.get(&key(&tcp(text)))?;
        image.names.get(&entry.service())
    };
    assert_eq!(of("192.0.2.1:80"), Some(&name(1)));
    assert_eq!(of("192.0.2.9:80"), Some(&name(2)));
    assert_eq!(of("[fd00::9]:80"), None);

    desired.services.get_mut(&name(1)).expect("one").node_port = node_port;
    let error = compile(&desired, &surroundings, &InUse::default()).expect_err("twice");
    assert!(error.to_string().contains("192.0.2.9:80/tcp"), "{error}");
}
