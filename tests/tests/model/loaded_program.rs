//! The program under test: loaded once, its maps filled by the compiler and emptied
//! between scenes.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    time::Duration,
};

use lb_common::{Affinity, Client, Hook, Stats, Tuple as Key, Verdict, config::MAX_VISITORS};
use lb_model::{Desired, ServiceName, Surroundings};
use lb_node::{
    compile::{compile, image::MapImage},
    datapath::{Datapath, Options, Records},
};
use nix::time::{ClockId, clock_gettime};

use crate::{
    agent_maps::Agent,
    common::{
        node::{interface, surroundings},
        program::Pins,
    },
    node::{self, Device},
    reference::{
        Act,
        arp_ndp::CLAIMING,
        entries::{Direct, Flow, Last, Note, Reply},
        slots::SEED,
        state::{FIRST_PORT, LAST_PORT, Said},
    },
    scenario::Service,
    setup::desired,
    tables::{Table, Words, all, clear, flow, key, seen, table, tuple},
    wire::Tuple,
};

/// Packets and bytes by hook and verdict.
pub(crate) type Verdicts = BTreeMap<(Hook, Verdict), (u64, u64)>;

/// Words of map `VISITORS`.
const VISITORS: usize = MAX_VISITORS / 2;

/// The loaded program.
pub(crate) struct Subject {
    datapath: Datapath,
    records: Records,
    direct: Table<Key, lb_common::Direct>,
    host_flows: Table<Key, lb_common::HostFlow>,
    fragments: Table<Key, u64>,
    affinity: Table<Client, Affinity>,
    visitors: Words,
    agent: Agent,
    formers: BTreeMap<IpAddr, IpAddr>,
    surroundings: Surroundings,
    _pins: Pins,
}

/// What the program made of a frame.
#[derive(Clone, Debug)]
pub(crate) struct Made {
    pub(crate) act: Act,
    pub(crate) bytes: Vec<u8>,
}

impl Subject {
    /// Loads it. The network of [`node::build`] is there.
    pub(crate) fn load() -> Self {
        let pins = Pins::new("model", 0);
        let datapath = Datapath::open(
            lb_object::OBJECT,
            Options {
                pin_dir: pins.0.clone(),
                // All of it is read after each packet.
                max_flows: 1 << 10,
                seed: SEED,
                // What waits for it to pass does so until it is told that it has.
                drain_window: Duration::ZERO,
                ..Options::default()
            },
        )
        .expect("the program loads");
        let lease = datapath.lease().expect("a lease");
        lease.renew(Duration::from_secs(86_400)).expect("a clock");
        Self {
            records: Records::open(&pins.0).expect("tables of flows"),
            direct: table(&pins, "DIRECT"),
            host_flows: table(&pins, "HOST_FLOWS"),
            fragments: table(&pins, "FRAGMENTS"),
            affinity: table(&pins, "AFFINITY"),
            visitors: Words::open(&pins, "VISITORS", VISITORS),
            agent: Agent::open(&pins),
            formers: BTreeMap::new(),
            surroundings: Surroundings {
                seed: SEED,
                ..surroundings(&(FIRST_PORT..=LAST_PORT))
            },
            datapath,
            _pins: pins,
        }
    }

    /// Forgets all services and flows.
    pub(crate) fn clear(&mut self) {
        self.configure(&[]);
        for record in self.records.iter() {
            assert!(self.records.remove(&record), "nobody else is there");
        }
        assert_eq!(self.records.remove_stray(), 0, "what leads to no flow");
        assert_eq!(self.records.iter().count(), 0, "flows");
        clear(&self.direct);
        clear(&self.fragments);
        clear(&self.affinity);
        for word in 0..VISITORS {
            self.visitors.set(word as u32, 0);
        }
    }

    /// Puts services into force and gives what the compiler made of them.
    pub(crate) fn configure(&mut self, services: &[Service]) -> MapImage {
        let on: BTreeSet<u32> = CLAIMING.iter().map(|name| interface(name)).collect();
        let frontends = services.iter().flat_map(|service| &service.frontends);
        let ips: BTreeSet<IpAddr> = frontends.map(|it| it.ip()).collect();
        let claims = ips.iter().map(|&ip| (ip, on.clone())).collect();
        let former = |&ip| Some((ip, node::former_of(ip)?));
        self.formers = ips.iter().filter_map(former).collect();
        let services = services.iter().enumerate().map(|(n, service)| {
            let name = ServiceName(format!("model/{n}:port"));
            (name, desired(service))
        });
        let desired = Desired {
            services: services.collect(),
            ..Desired::default()
        };
        let in_use = self.datapath.in_use();
        let image = compile(&desired, &self.surroundings, &in_use).expect("services that fit");
        self.datapath.apply(&image).expect("maps that take them");
        self.datapath.set_claims(&claims).expect("claims that fit");
        self.datapath
            .set_formers(&self.formers, &BTreeSet::new())
            .expect("as many");
        self.agent.serves(&image);
        image
    }

    /// All VIPs that another node had before come from there now.
    pub(crate) fn take_over(&mut self) {
        let gained = self.formers.keys().copied().collect();
        self.datapath
            .set_formers(&self.formers, &gained)
            .expect("as many");
    }

    /// What the agent's maps say by now.
    pub(crate) fn said(&self) -> Said {
        self.agent.said()
    }

    /// Lets the drain window pass: slots forget their previous backends, services their former
    /// tables, and replies of local backends are restored without records.
    pub(crate) fn pass_window(&mut self) {
        // Else it would depend on how long the scene took.
        self.agent.age();
        self.datapath.settle().expect("maps that take it");
    }

    /// Settles all slots that are looked up, as a scan of the flow table does that finds no
    /// record which names another backend. Here there may be some, which count no more.
    pub(crate) fn scan(&mut self) {
        self.agent.clear();
    }

    /// Runs the program of a hook on a frame.
    pub(crate) fn run(&mut self, hook: Hook, device: &Device, frame: &[u8]) -> Made {
        let index = interface(device.name);
        let made = self
            .datapath
            .test_run(hook, frame, index)
            .unwrap_or_else(|error| panic!("{}: {frame:02x?}: {error}", hook.name()));
        // The reference has no host flows; the packet tier covers them.
        if hook == Hook::TcEgress {
            let host_flows = self.host_flows.get_mut();
            let tuples: Vec<Key> = host_flows.keys().flatten().collect();
            for tuple in tuples {
                host_flows.remove(&tuple).expect("a host flow");
            }
        }
        Made {
            act: Act::of(hook, made.action),
            bytes: made.bytes,
        }
    }

    /// The record that the program has of a flow.
    pub(crate) fn flow(&self, tuple: &Tuple) -> Option<Flow> {
        let key = key(tuple);
        let record = self.records.iter().find(|record| record.tuple == key);
        record.as_ref().map(flow)
    }

    pub(crate) fn flows(&self) -> BTreeMap<Tuple, Flow> {
        let records = self.records.iter();
        records
            .map(|record| (tuple(&record.tuple), flow(&record)))
            .collect()
    }

    pub(crate) fn replies(&self) -> BTreeMap<Tuple, Reply> {
        let records = self.records.iter();
        let replies = records.filter_map(|record| {
            let reply = Reply {
                flow: tuple(&record.tuple),
                backend: record.flow.backend.0,
                service: record.service,
                fresh_until: record.fresh_until,
            };
            Some((tuple(&record.reply?), reply))
        });
        replies.collect()
    }

    pub(crate) fn direct(&self) -> BTreeMap<Tuple, Direct> {
        all(&self.direct, |value| Direct {
            seen: seen(value.state),
            expires: value.expires,
        })
    }

    pub(crate) fn fragments(&self) -> BTreeMap<Tuple, Note> {
        let port = |word: u64| u16::from_be(word as u16);
        let notes = all(&self.fragments, |value| Note {
            sport: port(value),
            dport: port(value >> 16),
            expires: (value >> 32) as u32,
        });
        let notes = notes.into_iter().map(|(mut key, note)| {
            if key.dst.is_ipv6() {
                // An identification of 32 bits, in the order of the header.
                mem::swap(&mut key.sport, &mut key.dport);
            }
            (key, note)
        });
        notes.collect()
    }

    pub(crate) fn affinity(&self) -> BTreeMap<(u32, IpAddr), Last> {
        let table = self.affinity.borrow();
        let entries = table.iter().map(|entry| entry.expect("an entry"));
        entries
            .map(|(client, last)| {
                let last = Last {
                    backend: last.backend().0,
                    expires: (last.0 >> 32) as u32,
                };
                ((client.service, client.addr.to_ip()), last)
            })
            .collect()
    }

    pub(crate) fn verdicts(&self) -> Verdicts {
        let counts = self.datapath.verdicts().expect("a map that can be read");
        counts
            .into_iter()
            .map(|(hook, verdict, count)| ((hook, verdict), (count.packets, count.bytes)))
            .collect()
    }

    pub(crate) fn service_count(&self, index: u32) -> Stats {
        self.datapath.service_stats(index).expect("a service")
    }

    pub(crate) fn backend_count(&self, id: u32) -> Stats {
        let index = lb_common::BackendId(id).index();
        self.datapath.backend_stats(index).expect("a backend")
    }
}

/// Whether the kernel takes a frame for a test run: it must be as long as an Ethernet
/// header, and at TC hold the network header that its EtherType announces.
pub(crate) fn takes(hook: Hook, frame: &[u8]) -> bool {
    let header = match frame.get(12..14) {
        None => return false,
        Some([0x08, 0x00]) => 20,
        Some([0x86, 0xdd]) => 40,
        Some(_) => 0,
    };
    hook == Hook::Xdp || frame.len() >= 14 + header
}

/// The clock that the program reads, in nanoseconds.
pub(crate) fn clock() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC_COARSE).expect("a clock");
    time.tv_sec() as u64 * 1_000_000_000 + time.tv_nsec() as u64
}
