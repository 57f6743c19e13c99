//! The isolation property: adding one object, however large or odd, changes nothing for the valid
//! Services, neither in a running agent nor after a reboot.
//!
//! The test runs the agent's pure stages, from the watched manifests to the map contents.
#![forbid(unsafe_code)]
#![allow(clippy::expect_used)]

mod objects;

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path, time::Duration};

use lb_common::{AddressRoles, Frontend};
use lb_compile::{
    admission::Admission,
    compile,
    image::{LiveMapState, MapImage},
};
use lb_ipam::{AllocationLedger, AllocatorIdentity};
use lb_model::NodeFacts;
use lb_source::{ConfigSource, LoadResult, SourceUpdate};
use proptest::{
    prelude::*,
    strategy::ValueTree,
    test_runner::{Config, RngSeed, TestRunner},
};
use tokio::{sync::mpsc, time::timeout};

use self::objects::{FurtherObject, NODE_IP, SHOP};

/// The state that an agent keeps between two changes. Only `ledger` survives a reboot.
struct Agent {
    source: mpsc::Receiver<SourceUpdate<LoadResult>>,
    ledger: AllocationLedger,
    admission: Admission,
    image: MapImage,
}

/// The treatment of clients at one frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Behaviour {
    service: String,
    address_roles: Option<AddressRoles>,
    is_maglev: bool,
    backend_by_slot: Vec<SocketAddr>,
}

/// The behaviour of the valid Services, by frontend and by whether it is the one for sockets.
type Behaviours = BTreeMap<(SocketAddr, bool), Behaviour>;

impl Agent {
    fn boot(dir: &Path, ledger: AllocationLedger) -> Self {
        Self {
            source: ConfigSource::Manifests(dir.to_owned()).watch(),
            ledger,
            admission: Admission::default(),
            image: MapImage::default(),
        }
    }

    /// Waits for the next state of the source, and applies it.
    async fn reconcile(&mut self) -> Behaviours {
        let update = timeout(Duration::from_secs(60), self.source.recv()).await;
        let update = update
            .expect("the source reports the change")
            .expect("the source runs");
        let desired = update.new_config.expect("the valid objects load").desired;
        let assignment =
            lb_ipam::assign_pool_addresses(&desired, &self.ledger, AllocatorIdentity::Standalone);
        let mut desired = assignment.desired_state_with_addresses;
        desired.default_bgp_services_to_dsr_and_maglev();
        self.ledger = assignment.ledger;
        self.admission.update_desired_state(&desired);
        let node_ip = NODE_IP.parse().expect("an address");
        let node_facts = NodeFacts {
            node_name: "base".to_owned(),
            host_addresses: [node_ip].into(),
            node_port_addresses: [node_ip].into(),
            socket_lb_enabled: true,
            ..NodeFacts::default()
        };
        let live_state = LiveMapState::from_image(&self.image);
        self.image = compile(&self.admission.admitted, &node_facts, &live_state)
            .expect("the admitted Services compile");
        assert!(
            self.image.map_entry_shortages.is_empty(),
            "{:?}",
            self.image.map_entry_shortages
        );
        describe_valid_services(&self.image)
    }
}

fn describe_valid_services(image: &MapImage) -> Behaviours {
    let socket_addr =
        |addr: lb_common::Addr, port: lb_common::Port| SocketAddr::new(addr.to_ip(), port.get());
    let packets = image
        .frontends
        .iter()
        .map(|(frontend, entry)| (frontend, false, entry.service_index()));
    let sockets = image
        .socket_lb_frontends
        .iter()
        .map(|(frontend, index)| (frontend, true, *index));
    let describe = |(frontend, is_for_sockets, index): (&Frontend, bool, u32)| {
        let service = &image.service_names[&index].0;
        let table = image.lookup_table_by_service[&index];
        service.starts_with(SHOP).then(|| {
            let slots = image
                .lookup_slots_by_table_offset
                .get(&table.first_slot_index());
            let slots = slots
                .filter(|_| !table.is_empty())
                .into_iter()
                .flat_map(|slots| &**slots);
            let backends = slots.map(|slot| &image.backends[&slot.current_backend().index()]);
            let behaviour = Behaviour {
                service: service.clone(),
                address_roles: image
                    .addresses
                    .get(&frontend.addr)
                    .copied()
                    .filter(|_| !is_for_sockets),
                is_maglev: table.is_hash_based(),
                backend_by_slot: backends
                    .map(|backend| socket_addr(backend.addr, backend.port))
                    .collect(),
            };
            (
                (socket_addr(frontend.addr, frontend.port), is_for_sockets),
                behaviour,
            )
        })
    };
    // The kernel program drops packets to other ports of an address that is only a VIP.
    for backend in image.backends.values() {
        let roles = image
            .addresses
            .get(&backend.addr)
            .copied()
            .unwrap_or_default();
        assert!(!roles.contains(AddressRoles::VIP) || roles.contains(AddressRoles::EXTERNAL_IP));
    }
    packets.chain(sockets).filter_map(describe).collect()
}

fn assert_unchanged(expected: &Behaviours, actual: &Behaviours, context: &str) {
    let frontends = expected.keys().chain(actual.keys());
    let changed: Vec<_> = frontends
        .filter(|key| expected.get(key) != actual.get(key))
        .collect();
    assert!(changed.is_empty(), "{context} changed {changed:?}");
}

async fn check_isolation(valid_objects: &str, further: &FurtherObject) {
    let dir = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        let draft = dir.path().join(".draft");
        fs::write(&draft, text).expect("write");
        fs::rename(draft, dir.path().join(name)).expect("rename");
    };
    write("valid.yaml", valid_objects);
    let mut agent = Agent::boot(dir.path(), AllocationLedger::default());
    let mut expected = agent.reconcile().await;
    assert!(
        expected.len() >= 14,
        "Service s0 is served at all its frontends"
    );
    expected.retain(|(frontend, _), _| Some(&*frontend.to_string()) != further.won_frontend);

    // The source reports no change for an object without any effect, so add one that has a warning.
    let marker = "{apiVersion: v1, kind: Endpoints, metadata: {name: marker}}";
    write("further.yaml", &format!("{marker}\n---\n{}", further.file));
    assert_unchanged(&expected, &agent.reconcile().await, further.description);

    let mut agent = Agent::boot(dir.path(), agent.ledger);
    let context = format!("after a reboot, {}", further.description);
    assert_unchanged(&expected, &agent.reconcile().await, &context);
}

#[tokio::test]
async fn one_further_object_changes_nothing_for_the_valid_services() {
    let mut runner = TestRunner::new(Config {
        rng_seed: RngSeed::Fixed(1),
        ..Config::default()
    });
    let strategy = (
        prop::collection::vec(objects::arbitrary_settings(), 1..12),
        any::<bool>(),
    );
    for further in objects::further_objects() {
        let (settings, has_bgp) = strategy.new_tree(&mut runner).expect("settings").current();
        println!(
            "{}: beside {settings:?}, BGP: {has_bgp}",
            further.description
        );
        let valid_objects = objects::to_manifest(&objects::valid_objects(&settings, has_bgp));
        check_isolation(&valid_objects, &further).await;
    }
}
