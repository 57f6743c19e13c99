//! Whatever changes, compiling again comes to what compiling all of it does.

use std::sync::Arc;

use lb_common::{Algorithm, Mode, Protocol, maglev};
use lb_model::{Condition, Endpoint, Hints, Node, NodePort, TrafficPolicy};
use proptest::prelude::*;

use super::*;
use crate::compile::{
    compile,
    tests::{apply, named},
    topology,
};

type Pods = BTreeMap<SocketAddr, Endpoint>;

/// A pod, of which nodes have some and every service may have any. Of the nodes that it may name one
/// is this one, and of two peers one is not met.
fn pod() -> impl Strategy<Value = (SocketAddr, Endpoint)> {
    let condition = prop_oneof![
        4 => Just(Condition::Ready),
        1 => Just(Condition::Draining),
        1 => Just(Condition::Unhealthy),
    ];
    let port = prop_oneof![4 => Just(8080), 1 => Just(8081)];
    let node = prop::sample::select(vec![None, Some("here"), Some("met"), Some("unmet")]);
    let zone = prop::sample::select(vec![None, None, Some("near"), Some("far")]);
    let of = |(ip, port, node, condition, (weight, zone)): (
        u8,
        u16,
        Option<&str>,
        _,
        (u32, Option<&str>),
    )| {
        let hints = |zone: &str| Hints {
            zones: [zone.to_owned()].into(),
            ..Hints::default()
        };
        let endpoint = Endpoint {
            weight,
            condition,
            node: node.map(str::to_owned),
            name: None,
            hints: zone.map(hints).map(Arc::new),
        };
        (SocketAddr::from(([10, 0, 0, ip], port)), endpoint)
    };
    let more = (0_u32..3, zone);
    (0_u8..8, port, node, condition, more).prop_map(of)
}

fn pods() -> impl Strategy<Value = Pods> {
    prop::collection::vec(pod(), 0..6).prop_map(|pods| pods.into_iter().collect())
}

/// What becomes of a service's pods.
#[derive(Clone, Debug)]
enum Fate {
    Replaced(Pods),
    /// One comes in the place of that of this number, or beside them.
    Joined(usize, (SocketAddr, Endpoint)),
    Left(usize),
}

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![
        1 => pods().prop_map(Fate::Replaced),
        2 => (0_usize..6, pod()).prop_map(|(n, pod)| Fate::Joined(n, pod)),
        1 => (0_usize..6).prop_map(Fate::Left),
    ]
}

fn befall(pods: &mut Pods, fate: Fate) {
    let (n, new) = match fate {
        Fate::Replaced(others) => return *pods = others,
        Fate::Joined(n, pod) => (n, Some(pod)),
        Fate::Left(n) => (n, None),
    };
    if let Some(at) = pods.keys().nth(n).copied() {
        pods.remove(&at);
    }
    pods.extend(new);
}

fn service(n: u8) -> impl Strategy<Value = Service> {
    use TrafficPolicy::{Cluster, Local};
    let policies = [
        (Cluster, Cluster),
        (Cluster, Cluster),
        (Cluster, Local),
        (Local, Local),
    ];
    let kind = (
        prop_oneof![3 => Just(Algorithm::RoundRobin), 2 => Just(Algorithm::Maglev)],
        prop::sample::select(vec![Mode::Nat, Mode::Dsr]),
        prop::sample::select(vec![Protocol::Tcp, Protocol::Udp]),
        prop::sample::select(policies.to_vec()),
    );
    let of = move |(kind, ways, endpoints): ((_, _, _, (_, _)), _, _)| {
        let (algorithm, elsewhere, protocol, policies) = kind;
        let service = Service {
            algorithm,
            elsewhere,
            external_policy: policies.0,
            internal_policy: policies.1,
            endpoints,
            ..Service::default()
        };
        reached(n, protocol, ways, service)
    };
    (kind, any::<[bool; 2]>(), pods()).prop_map(of)
}

/// A service at the addresses and ports of its number. Two share an address by other ports.
fn reached(
    n: u8,
    protocol: Protocol,
    [cluster, node_port]: [bool; 2],
    service: Service,
) -> Service {
    let at = |ip: [u8; 4]| lb_model::Frontend {
        addr: SocketAddr::from((ip, 80 + u16::from(n))),
        protocol,
    };
    Service {
        frontends: [at([192, 0, 2, n / 2])].into(),
        cluster: (cluster.then(|| at([10, 96, 0, n]))).into_iter().collect(),
        node_port: node_port.then(|| NodePort {
            port: 30000 + u16::from(n),
            protocol,
            families: [lb_common::Family::V4].into(),
            left_to_kube_proxy: false,
        }),
        maglev_slots: maglev::LADDER[0],
        ..service
    }
}

/// Of which services what becomes of the pods then, whether more about the first is another, which of the pods whose
/// node is not named are here, and whether it is a while until the next one.
type Step = (Vec<(usize, Fate)>, bool, u8, bool);

/// Services, and what becomes of their pods, step by step; now and then more than that.
fn history() -> impl Strategy<Value = (Vec<Service>, Vec<Step>)> {
    let places = prop_oneof![4 => Just(0b111_u8), 1 => any::<u8>()];
    let step = (
        prop::collection::vec((0_usize..6, fate()), 1..3),
        prop::bool::weighted(0.1),
        places,
        any::<bool>(),
    );
    let services = |count| (0..count).map(service).collect::<Vec<_>>();
    (
        (1_u8..6).prop_flat_map(services),
        prop::collection::vec(step, 1..8),
    )
}

fn state(services: &[Service]) -> Desired {
    let node = |last: u8| Node {
        addresses: [IpAddr::from([192, 168, 56, last])].into(),
        ..Node::default()
    };
    let here = Node {
        labels: [(topology::ZONE.to_owned(), "near".to_owned())].into(),
        ..node(101)
    };
    let nodes = [("here", here), ("met", node(102)), ("unmet", node(103))];
    Desired {
        nodes: nodes.map(|(name, it)| (name.to_owned(), it)).into(),
        ..named(services)
    }
}

/// Those of this node; `places`: which pods are on it, by bit, of those whose node is not named.
fn surroundings(places: u8) -> Surroundings {
    let here = (0..8).filter(|n| places & (1 << n) != 0);
    Surroundings {
        node: "here".to_owned(),
        local_endpoints: here.map(|n| [10, 0, 0, n].into()).collect(),
        host_addresses: [[192, 0, 2, 1].into()].into(),
        node_port_addresses: [[192, 0, 2, 1].into()].into(),
        peers: [("met".to_owned(), [192, 168, 56, 102].into())].into(),
        sockets: true,
        ..Surroundings::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn it_is_what_compiling_all_of_it_comes_to((mut services, steps) in history()) {
        let mut around = surroundings(0b111);
        let mut memo = Memo::default();
        let mut before = state(&services);
        let mut in_use = InUse::default();
        let mut image = compile(&before, &around, &in_use).expect("fits");
        in_use = apply(&in_use, &image);
        for (fates, other, places, settled) in steps {
            let count = services.len();
            let first = &mut services[fates[0].0 % count];
            first.elsewhere = match (other, first.elsewhere) {
                (true, Mode::Dsr) => Mode::Nat,
                (true, _) => Mode::Dsr,
                (false, same) => same,
            };
            for (n, fate) in fates {
                befall(&mut services[n % count].endpoints, fate);
            }
            let now = state(&services);
            let then = surroundings(places);
            let all = compile(&now, &then, &in_use).expect("fits");
            let before_this = ((&before, &around), &image);
            let again = compile_again(before_this, (&now, &then), &in_use, &mut memo);
            prop_assert_eq!(&again.expect("fits"), &all);
            in_use = apply(&in_use, &all);
            if settled {
                in_use.primaries.clone_from(&all.primaries);
            }
            (before, around, image) = (now, then, all);
        }
    }
}

/// A pod of this node.
fn here(ip: u8, condition: Condition) -> (SocketAddr, Endpoint) {
    let endpoint = Endpoint {
        condition,
        node: Some("here".to_owned()),
        ..Endpoint::default()
    };
    (SocketAddr::from(([10, 0, 0, ip], 8080)), endpoint)
}

fn with(pods: impl Iterator<Item = (SocketAddr, Endpoint)>) -> Service {
    Service {
        endpoints: pods.collect(),
        ..Service::default()
    }
}

/// Where it compiled everything anew, the property above would say nothing.
#[test]
fn endpoints_alone_are_no_reason_to_compile_everything() {
    let of = |n, pods: &[u8]| {
        let pods = pods.iter().map(|&ip| here(ip, Condition::Ready));
        reached(n, Protocol::Tcp, [true, true], with(pods))
    };
    let around = surroundings(0b111);
    let before = state(&[of(0, &[1, 2]), of(1, &[1, 2, 4]), of(2, &[5])]);
    let in_use = InUse::default();
    let image = compile(&before, &around, &in_use).expect("fits");
    let in_use = apply(&in_use, &image);
    let between = |now| {
        let change = Change::between((&before, &around), (now, &around), &in_use);
        change.expect("endpoints alone")
    };
    let names = |change: &Change<'_>, now: &Desired| -> Vec<String> {
        let mut census = Census::of(|_| true);
        census.follow(&now.services);
        let part = change.part(now, &image, &in_use, &census);
        part.services.keys().map(ToString::to_string).collect()
    };
    let mut memo = Memo::default();
    let mut compiled =
        |change: &Change<'_>, now| change.compile(&image, (now, &around), &in_use, &mut memo);

    let now = state(&[of(0, &[1, 2]), of(1, &[1, 3, 4]), of(2, &[5])]);
    let change = between(&now);
    assert_eq!(
        change.endpoints.len(),
        2,
        "the one that went and the new one"
    );
    assert_eq!(
        names(&change, &now),
        ["default/s00:80", "default/s01:80"],
        "those of shared pods"
    );
    assert!(compiled(&change, &now).is_ok());

    let now = state(&[of(0, &[1, 2]), of(1, &[1, 2, 3, 4]), of(2, &[5])]);
    let change = between(&now);
    assert_eq!(
        names(&change, &now),
        ["default/s01:80"],
        "whoever else has its other pods"
    );
    assert!(compiled(&change, &now).is_ok());

    // What nobody is reached by any more is no matter of endpoints.
    let none = state(&[of(0, &[1, 2]), of(1, &[]), of(2, &[5])]);
    let change = between(&none);
    assert_eq!(compiled(&change, &none), Err(TooNarrow::Altogether));
}

/// Others than the endpoint that changed may take new flows from then on, or none any more.
#[test]
fn endpoints_that_others_make_way_for_are_worked_out_anew() {
    let of = |first| {
        let pods = [here(1, first), here(2, Condition::Draining)];
        reached(0, Protocol::Tcp, [false, false], with(pods.into_iter()))
    };
    let around = surroundings(0b111);
    let before = state(&[of(Condition::Ready)]);
    let now = state(&[of(Condition::Draining)]);
    let in_use = InUse::default();
    let image = compile(&before, &around, &in_use).expect("fits");
    let in_use = apply(&in_use, &image);
    let change = Change::between((&before, &around), (&now, &around), &in_use);
    let change = change.expect("endpoints alone");
    let mut memo = Memo::default();
    let now = (&now, &around);
    let narrow = change.compile(&image, now, &in_use, &mut memo);
    assert_eq!(narrow, Err(TooNarrow::Endpoints));
    let wide = change.widened();
    let wide = wide.compile(&image, now, &in_use, &mut memo);
    let all = compile(now.0, now.1, &in_use).expect("fits");
    assert_eq!(wide, Ok(all));
}
