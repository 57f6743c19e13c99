//! The BPF program under test. It is loaded once with the fast path, and once without. Its maps are filled by the map compiler and
//! emptied between scenarios.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    mem::{self, offset_of},
    net::IpAddr,
    time::Duration,
};

use aya::maps::Array;
use lb_common::{
    AgentBlock, Hook, ServiceClient, SessionAffinityEntry, TrafficCounters, Tuple as Key, Verdict,
    retry::RecentFailures,
};
use lb_compile::{compile, image::MapImage};
use lb_datapath::{Datapath, FlowTables, MapGroup, Options};
use lb_model::{DesiredState, NodeFacts, ServiceName};

use crate::{
    agent_maps::AgentMaps,
    common::{
        agent_block::MappedAgentBlock,
        clear_maps,
        node::{ifindex_of, test_node_facts},
        program::{PinDir, START_TIME},
        variant::Variant,
        veths,
    },
    node,
    reference::{
        HookAction,
        arp_ndp::ANNOUNCING_INTERFACES,
        entries::{AffinityEntry, Flow, FragmentPorts, PodIpConnection, ReplyEntry},
        slots::FLOW_HASH_SEED,
        state::{AgentMapSnapshot, FIRST_SNAT_PORT, LAST_SNAT_PORT},
    },
    scenario::{Entry, Service},
    setup::to_desired_service,
    tables::{
        PinnedHashMap, clear_map, open_hash_map, read_all_entries, to_map_key, to_model_flow,
        to_model_state, to_model_tuple,
    },
    verified_checksum::VerifiedChecksumEntry,
    wire::Tuple,
};

/// The key of the flow tables' hash, which an agent takes at random.
const HASH_SECRET: u64 = 0x9e37_79b9_7f4a_7c15;

/// Packet and byte counts, keyed by hook and verdict.
pub(crate) type VerdictCounters = BTreeMap<(Hook, Verdict), (u64, u64)>;

/// The loaded BPF program, with handles to the maps that the tests inspect.
pub(crate) struct LoadedProgram {
    /// The variant of the next scenario. Only its first hook may change after the load.
    pub(crate) variant: Variant,
    /// The time of the simulated clock.
    pub(crate) now: Duration,
    datapath: Datapath,
    verified_checksum_entry: VerifiedChecksumEntry,
    flow_table: FlowTables,
    pod_ip_connections: PinnedHashMap<Key, lb_common::DirectToPodConnection>,
    host_flows: PinnedHashMap<Key, lb_common::HostStackConnection>,
    fragments: PinnedHashMap<Key, u64>,
    unknown_segments: PinnedHashMap<Key, [u32; 2]>,
    affinity: PinnedHashMap<ServiceClient, SessionAffinityEntry>,
    agent_block: MappedAgentBlock,
    agent_maps: AgentMaps,
    previous_owners: BTreeMap<IpAddr, IpAddr>,
    /// The index of each interface by name, because a lookup in the kernel is slower than a test run.
    ifindexes: BTreeMap<&'static str, u32>,
    pin_dir: PinDir,
}

/// The action and output frame of one run of the program.
#[derive(Clone, Debug)]
pub(crate) struct ProgramOutput {
    pub(crate) action: HookAction,
    pub(crate) bytes: Vec<u8>,
}

impl LoadedProgram {
    /// Loads the program. The test interfaces must already exist in the current network namespace.
    pub(crate) fn load(variant: Variant) -> Self {
        let pin_dir = PinDir::new("model", 0);
        let mut datapath = Datapath::open(
            lb_object::COMPRESSED_OBJECT,
            Options {
                pin_dir: pin_dir.0.clone(),
                // Keep the flow table small, because it may be read in full after every packet.
                max_flows: 1 << 10,
                preallocated_map_groups: [MapGroup::Flows, MapGroup::Slots].into(),
                has_fast_path: variant.has_fast_path,
                serves_internal_clients: true,
                preloaded_programs: lb_datapath::PreloadedPrograms::None,
                // The model has no SYN flood defence.
                max_half_open_flow_growth_per_tick: 0,
                flow_hash_seed: FLOW_HASH_SEED,
                // With a zero window, the drain window ends exactly when a scenario step ends it.
                connection_drain_period: Duration::ZERO,
                simulated_start_time: Some(START_TIME),
                ..Options::default()
            },
        )
        .expect("cannot load the program");
        let tc_ingress = datapath
            .links
            .program_fd(Hook::TcIngress)
            .expect("cannot load TC ingress");
        // No scenario is large enough to resize the maps, which these handles would not follow.
        let mut program = Self {
            variant,
            now: START_TIME,
            verified_checksum_entry: VerifiedChecksumEntry::load(&tc_ingress),
            flow_table: FlowTables::open(&pin_dir.0).expect("cannot open the flow tables"),
            pod_ip_connections: open_hash_map(&pin_dir, "DIRECT"),
            host_flows: open_hash_map(&pin_dir, "HOST_FLOWS"),
            fragments: open_hash_map(&pin_dir, "FRAGMENTS"),
            unknown_segments: RefCell::new(pin_dir.open_agent_map("UNKNOWN_SEGMENTS")),
            affinity: open_hash_map(&pin_dir, "AFFINITY"),
            agent_block: MappedAgentBlock::open(&pin_dir),
            agent_maps: AgentMaps::open(&pin_dir),
            previous_owners: BTreeMap::new(),
            ifindexes: BTreeMap::new(),
            datapath,
            pin_dir,
        };
        program.reset();
        program
    }

    /// Empties all maps and sets the clock back, so that no test depends on an earlier one.
    pub(crate) fn reset(&mut self) {
        for map in self.pin_dir.list_maps() {
            clear_maps::clear_map(&map, false);
        }
        let services = &mut self.datapath.services;
        services.reset_cached_state().expect("cannot read the maps");
        self.now = START_TIME;
        self.datapath.set_simulated_time(self.now);
        let mut secret: Array<_, u64> = self.pin_dir.open_map("SECRET");
        secret.set(0, &HASH_SECRET, 0).expect("cannot write SECRET");
        let lease = self.datapath.services.open_arp_deadline_handle();
        lease
            .renew(Duration::MAX)
            .expect("cannot renew the deadline");
        veths::register_veths(&self.pin_dir);
        for (alias, addr) in [false, true].into_iter().flat_map(node::aliases) {
            veths::assign_alias(&self.pin_dir, alias, addr);
        }
    }

    /// Advances the simulated clock.
    pub(crate) fn wait(&mut self, time: Duration) {
        self.now += time;
        self.datapath.set_simulated_time(self.now);
    }

    /// Removes all services, flow entries and related state.
    pub(crate) fn clear_services_and_flows(&mut self) {
        self.apply_services(&[]);
        for entry in self.flow_table.iter() {
            assert!(
                self.flow_table.remove(&entry),
                "the flow entry was modified concurrently"
            );
        }
        assert_eq!(
            self.flow_table.remove_reply_entries_without_flow(),
            0,
            "reply entries without a flow"
        );
        assert_eq!(self.flow_table.iter().count(), 0, "flows");
        clear_map(&self.pod_ip_connections);
        clear_map(&self.fragments);
        clear_map(&self.unknown_segments);
        clear_map(&self.affinity);
        let first = offset_of!(AgentBlock, recent_failures) / size_of::<u64>();
        let words = &mut self.agent_block.words_mut()[first..];
        words[..size_of::<RecentFailures>() / size_of::<u64>()].fill(0);
        // The model has no rate limit for refusals, and one scenario does not reach it.
        self.wait(Duration::from_secs(3));
    }

    /// Compiles `services`, writes them to the maps and returns the compiled map image.
    pub(crate) fn apply_services(&mut self, services: &[Service]) -> MapImage {
        let claiming_ifindexes: BTreeSet<u32> = ANNOUNCING_INTERFACES
            .iter()
            .map(|name| ifindex_of(name))
            .collect();
        let frontends = services.iter().flat_map(|service| &service.frontends);
        let ips: BTreeSet<IpAddr> = frontends.map(|frontend| frontend.ip()).collect();
        let claims = ips
            .iter()
            .map(|&ip| (ip, claiming_ifindexes.clone()))
            .collect();
        let with_previous_owner = |&ip| Some((ip, node::previous_owner_of(ip)?));
        self.previous_owners = ips.iter().filter_map(with_previous_owner).collect();
        let node_facts = NodeFacts {
            maglev_seed: FLOW_HASH_SEED,
            socket_lb_enabled: services.iter().any(|service| service.cluster_ip.is_some()),
            ..test_node_facts(self.variant, &(FIRST_SNAT_PORT..=LAST_SNAT_PORT))
        };
        let services = services.iter().enumerate().map(|(n, service)| {
            let name = ServiceName(format!("model/{n}:port"));
            (name, to_desired_service(service))
        });
        let desired = DesiredState {
            services: services.collect(),
            ..DesiredState::default()
        };
        let in_use = self.datapath.services.snapshot_live_map_state();
        let image =
            compile(&desired, &node_facts, &in_use).expect("the services do not fit into the maps");
        self.datapath.apply(&image).expect("cannot write the maps");
        self.datapath
            .set_arp_ndp_addresses(&claims)
            .expect("cannot write the claims");
        self.datapath
            .set_previous_vip_owners(&self.previous_owners, &BTreeSet::new())
            .expect("cannot write the previous owners");
        self.agent_maps.track_indices(&image);
        image
    }

    /// Marks every VIP that has a previous owner as just taken over from that node.
    pub(crate) fn take_over_vips(&mut self) {
        let gained = self.previous_owners.keys().copied().collect();
        self.datapath
            .set_previous_vip_owners(&self.previous_owners, &gained)
            .expect("cannot write the previous owners");
    }

    /// Returns the current contents of the maps that the agent writes.
    pub(crate) fn agent_map_snapshot(&self) -> AgentMapSnapshot {
        self.agent_maps.snapshot()
    }

    /// Ends the drain window. Slots forget their previous backends, and services drop their
    /// previous tables.
    pub(crate) fn end_drain_window(&mut self) {
        // Update the slots directly, so that the window ends although no time has passed.
        self.agent_maps.end_drain_windows();
        self.datapath
            .services
            .apply_expired_drain_timers()
            .expect("cannot write the maps");
    }

    /// Clears the stale-entries flag of every slot, as a flow table scan does when it finds no
    /// entry for a different backend. Unlike a real scan, this one may leave such entries behind,
    /// and the program then ignores them.
    pub(crate) fn simulate_flow_table_scan(&mut self) {
        self.agent_maps.clear_stale_entry_flags();
    }

    /// Runs the program of `entry` on a frame with BPF_PROG_TEST_RUN.
    pub(crate) fn run_on_frame(&mut self, entry: Entry, frame: &[u8]) -> ProgramOutput {
        let (Entry::Interface(_, name) | Entry::Veth(_, name)) = entry;
        let index = *self
            .ifindexes
            .entry(name)
            .or_insert_with(|| ifindex_of(name));
        // Both checksum states must give the same result. The choice depends only on the frame, so
        // that a scenario can be repeated.
        let is_verified = frame.iter().fold(0, |parity, byte| parity ^ byte) & 1 != 0;
        let output = match entry {
            Entry::Interface(Hook::TcIngress, _) if is_verified => {
                Ok(self.verified_checksum_entry.test_run(frame, index))
            }
            Entry::Interface(hook, _) => self.datapath.links.test_run(hook, frame, index),
            Entry::Veth(program, _) => self
                .datapath
                .links
                .test_run_on_veth(program, frame, index, 0),
        };
        let output = output.unwrap_or_else(|error| panic!("{entry}: {frame:02x?}: {error}"));
        let hook = entry.hook();
        // The model does not track the host's own connections, so delete their entries. The
        // `packet` tier tests them.
        if hook == Hook::TcEgress {
            let host_flows = self.host_flows.get_mut();
            let tuples: Vec<Key> = host_flows.keys().flatten().collect();
            for tuple in tuples {
                host_flows
                    .remove(&tuple)
                    .expect("cannot remove a host flow");
            }
        }
        ProgramOutput {
            action: HookAction::from_return_code(hook, output.return_code),
            bytes: output.output_frame,
        }
    }

    /// Returns the program's flow entry for a client tuple.
    pub(crate) fn flow_entry(&self, tuple: &Tuple) -> Option<Flow> {
        let key = to_map_key(tuple);
        let entry = self.flow_table.iter().find(|entry| entry.tuple == key);
        entry.as_ref().map(to_model_flow)
    }

    pub(crate) fn flow_entries(&self) -> BTreeMap<Tuple, Flow> {
        let records = self.flow_table.iter();
        records
            .map(|entry| (to_model_tuple(&entry.tuple), to_model_flow(&entry)))
            .collect()
    }

    pub(crate) fn reply_entries(&self) -> BTreeMap<Tuple, ReplyEntry> {
        let records = self.flow_table.iter();
        let replies = records.filter_map(|entry| {
            let reply = ReplyEntry {
                client_tuple: to_model_tuple(&entry.tuple),
                backend_id: entry.flow.backend.0,
                service_index: entry.service_index,
                skip_refresh_until: entry.next_timeout_refresh_tick,
            };
            Some((to_model_tuple(&entry.reply_tuple?), reply))
        });
        replies.collect()
    }

    pub(crate) fn pod_ip_entries(&self) -> BTreeMap<Tuple, PodIpConnection> {
        read_all_entries(&self.pod_ip_connections, |value| PodIpConnection {
            state: to_model_state(value.state),
            expiry_tick: value.expires_at_tick,
        })
    }

    pub(crate) fn fragment_entries(&self) -> BTreeMap<Tuple, FragmentPorts> {
        let port = |word: u64| u16::from_be(word as u16);
        let entries = read_all_entries(&self.fragments, |value| FragmentPorts {
            sport: port(value),
            dport: port(value >> 16),
            expiry_tick: (value >> 32) as u32,
        });
        let entries = entries.into_iter().map(|(mut key, ports)| {
            if key.dst.is_ipv6() {
                // The port fields hold the 32-bit IPv6 fragment ID in header byte order. The model
                // stores the low half first.
                mem::swap(&mut key.sport, &mut key.dport);
            }
            (key, ports)
        });
        entries.collect()
    }

    pub(crate) fn affinity_entries(&self) -> BTreeMap<(u32, IpAddr), AffinityEntry> {
        let table = self.affinity.borrow();
        let entries = table
            .iter()
            .map(|entry| entry.expect("cannot read AFFINITY"));
        entries
            .map(|(client, affinity)| {
                let affinity = AffinityEntry {
                    backend_id: affinity.backend().0,
                    expiry_tick: (affinity.0 >> 32) as u32,
                };
                ((client.service_index, client.addr.to_ip()), affinity)
            })
            .collect()
    }

    pub(crate) fn verdict_counters(&self) -> VerdictCounters {
        let counts = self
            .datapath
            .stats()
            .verdict_counts()
            .expect("cannot read the verdict counters");
        counts
            .into_iter()
            .map(|(hook, verdict, count)| ((hook, verdict), (count.packets, count.bytes)))
            .collect()
    }

    pub(crate) fn service_stats(&self, index: u32) -> TrafficCounters {
        self.datapath
            .stats()
            .service_stats(index)
            .expect("cannot read the service's counters")
    }

    pub(crate) fn backend_stats(&self, id: u32) -> TrafficCounters {
        let index = lb_common::BackendId(id).index();
        self.datapath
            .stats()
            .backend_stats(index)
            .expect("cannot read the backend's counters")
    }
}
