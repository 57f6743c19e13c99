//! Opens the datapath, either creating it or reusing the maps that a previous agent has pinned.

use std::{collections::BTreeSet, sync::Arc};

use aya::{
    Ebpf,
    programs::{Program, sk_lookup::SkLookupLink},
};
use lb_model::format_error_chain;

use super::{
    attach::{
        firewall::{EndPoint, PlannedEndPoint},
        socket::SOCKET_PROGRAMS,
        tc::TcHook,
    },
    error::{DatapathError, Result},
    heap,
    load::{
        TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD, XDP, check_pinned_maps, decompress_object,
        load_object,
    },
    maps::{
        capacity::MapCapacities,
        dirs::{self, maps_dir},
        flow_tables::{FLOW_TABLES, FlowTableCopy, FlowTables, random_secret},
        mirrors::Mirrors,
        shared::{CurrentMaps, MapSet},
        spec::MapSpec,
        table,
    },
    options::{Options, PreloadedPrograms},
    pin_dir::{LINKS_DIR, PinDirLock, create_private_dir, lock_pin_dir, remove_pin_if_present},
    resize::{ResizeState, old_stages::unpin_unused_tables},
    services::apply::CachedMapState,
    stats::traffic::TrafficSamples,
    tether,
    upgrade::refuse_too_old_maps,
    verify::{list_unloaded_programs, load_program, load_programs},
};

/// The loaded BPF programs and their maps. Its own methods are those that may replace both, because a map grows, and
/// the few that need several parts.
pub struct Datapath {
    /// The programs and the hooks to which they are attached.
    pub links: Links,
    /// The maps, and what the agent has written to them.
    pub services: ServiceMaps,
    pub(super) options: Arc<Options>,
    /// The compressed object, from which the programs are loaded again for maps of another size.
    pub(super) bpf_object_bytes: &'static [u8],
    /// The handles to the BPF maps that other threads use, behind a lock so that a resize can replace
    /// them.
    pub(super) current_maps: CurrentMaps,
    pub(super) traffic_samples: TrafficSamples,
    pub(super) capacities: MapCapacities,
    pub(super) map_resize_state: ResizeState,
    _lock: PinDirLock,
}

/// The part of the datapath that attaches programs. It touches no map. Its methods are in `attach/`.
pub struct Links {
    pub(super) options: Arc<Options>,
    pub(super) ebpf: Ebpf,
    /// The TC hooks to which this agent has attached its own programs.
    pub(super) own_tc_hooks: BTreeSet<TcHook>,
    /// The kernel's IDs of the TC programs that this agent has loaded.
    pub(super) loaded_tc_program_ids: BTreeSet<u32>,
    /// The interfaces that the previous agent was attached to without native XDP.
    pub(super) interfaces_inherited_without_native_xdp: BTreeSet<u32>,
    /// The link of the `sk_lookup` program, which must outlast a replacement of `ebpf`.
    pub(super) sk_lookup_link: Option<SkLookupLink>,
    /// The end point of the firewall's questions, once this agent has attached one.
    pub(super) firewall_end_point: Option<(EndPoint, PlannedEndPoint)>,
}

/// The part of the datapath that writes the maps and remembers their contents. It touches no program, and lets no
/// map grow. Most of its methods are in `services/`.
pub struct ServiceMaps {
    pub(super) options: Arc<Options>,
    /// The handles to the BPF maps, the same as in [`Datapath::current_maps`]. Only the datapath replaces
    /// the maps, so it uses them without a lock.
    pub(super) maps: MapSet,
    pub(super) mirrored_maps: Mirrors,
    pub(super) cached_map_state: CachedMapState,
}

/// The part of the datapath that gives other threads their handles to the flow tables. Its methods are in `flows/`.
#[derive(Clone, Copy)]
pub struct Flows<'a> {
    pub(super) services: &'a ServiceMaps,
    pub(super) current_maps: &'a CurrentMaps,
    pub(super) map_resize_state: &'a ResizeState,
}

/// The part of the datapath that reads the programs' counters and samples. Its methods are in `stats/`.
#[derive(Clone, Copy)]
pub struct Stats<'a> {
    pub(super) services: &'a ServiceMaps,
}

impl Datapath {
    /// Loads the programs without attaching them. Maps pinned below `options.pin_dir` are reused,
    /// and missing ones are created. Reused maps keep their size until [`Self::resize_maps_if_needed`].
    ///
    /// `object` is the compiled BPF object, `lb_object::COMPRESSED_OBJECT`. Call
    /// [`super::check_bpf_prerequisites`] first.
    pub fn open(object: &'static [u8], options: Options) -> Result<Self> {
        let pin_dir = &options.pin_dir;
        let find_pin = |map: &MapSpec| dirs::pin_path(pin_dir, map);
        tether::detach_if_node_left_cluster(pin_dir)?;
        let lock = lock_pin_dir(pin_dir)?;
        refuse_too_old_maps(pin_dir)?;
        // The pins are moved only after all links have been switched.
        let is_unmoved = |map: &MapSpec| {
            dirs::committed_resize_dir(pin_dir)
                .join(map.pin_name)
                .exists()
        };
        let replaced_flow_tables = FLOW_TABLES
            .iter()
            .all(is_unmoved)
            .then(|| FlowTables::open(pin_dir))
            .transpose()?;
        dirs::clean_up_after_previous_agent(pin_dir)?;
        create_private_dir(&maps_dir(pin_dir))?;
        create_private_dir(&pin_dir.join(LINKS_DIR))?;
        let elf = decompress_object(object)?;
        check_pinned_maps(&elf, pin_dir)?;
        let maps_are_new = !find_pin(&table::BACKENDS).exists();
        let flow_tables_are_new = !find_pin(&table::FLOWS).exists();
        let unpin_flow_tables =
            || (FLOW_TABLES.iter()).try_for_each(|map| remove_pin_if_present(&find_pin(map)));
        if flow_tables_are_new {
            // Remove leftovers of a start that failed halfway, which may have a different size.
            unpin_flow_tables()?;
        }
        let capacities = MapCapacities::read_pinned_or_choose_initial(
            pin_dir,
            &options.preallocated_map_groups,
            &options.small_map_groups,
            options.initial_flows,
            options.max_flows,
        )?;
        let loaded = load_object(&elf, &options, &capacities, find_pin);
        drop(elf);
        if flow_tables_are_new && loaded.is_err() {
            // Otherwise the next start would reuse their size and need as much memory again.
            unpin_flow_tables()?;
        }
        let mut ebpf = loaded?;
        tether::make_programs_stop_on_node_reset(&mut ebpf, pin_dir)?;
        // Agents that fail again and again before their first tick would each leave their stages behind.
        unpin_unused_tables(pin_dir, &ebpf)?;
        // The verifier needs its memory next.
        heap::trim_heap();
        // The programs for layer 3 are loaded later, when an interface needs them.
        let mut programs = vec![TC_INGRESS, TC_EGRESS];
        if options.preloaded_programs == PreloadedPrograms::WithXdp {
            programs.insert(0, XDP);
        }
        if options.serves_internal_clients {
            programs.extend([TC_FROM_POD, TC_TO_POD]);
            programs.extend(SOCKET_PROGRAMS.map(|(name, _)| name));
        }
        if options.preloaded_programs != PreloadedPrograms::None {
            let programs = list_unloaded_programs(&ebpf, &programs);
            load_programs(&mut ebpf, pin_dir, &programs, options.max_loader_threads)?;
        }
        let maps = MapSet::open(options.simulated_start_time.is_some(), find_pin)?;
        if let Some(time) = options.simulated_start_time {
            maps.set_simulated_time(time);
        }
        // The secret keeps clients from predicting their flows' buckets.
        maps.hash_secret.compare_and_swap(0, 0, random_secret());
        let mirrors = Mirrors::read_from(&maps)?;
        let cached_map_state = match maps_are_new {
            true => CachedMapState::default(),
            false => CachedMapState::read_from_maps(&maps, &mirrors)?,
        };
        let options = Arc::new(options);
        let mut datapath = Self {
            current_maps: CurrentMaps::new(maps.clone()),
            links: Links {
                options: Arc::clone(&options),
                ebpf,
                own_tc_hooks: BTreeSet::new(),
                loaded_tc_program_ids: BTreeSet::new(),
                interfaces_inherited_without_native_xdp: BTreeSet::new(),
                sk_lookup_link: None,
                firewall_end_point: None,
            },
            services: ServiceMaps {
                options: Arc::clone(&options),
                maps,
                mirrored_maps: mirrors,
                cached_map_state,
            },
            options,
            bpf_object_bytes: object,
            traffic_samples: TrafficSamples::new(),
            capacities,
            map_resize_state: ResizeState::default(),
            _lock: lock,
        };
        datapath.links.detach_generic_xdp()?;
        datapath.links.interfaces_inherited_without_native_xdp =
            datapath.links.list_interfaces_without_native_xdp()?;
        let interrupted_copy = replaced_flow_tables
            .map(|tables| FlowTableCopy::new(tables.into(), datapath.services.flow_tables()));
        datapath.map_resize_state = ResizeState::resume(&datapath.options, interrupted_copy)?;
        datapath.services.rebuild_address_filter_if_stale();
        datapath.services.sync_all_cluster_ips()?;
        datapath.services.rebuild_device_cache();
        datapath.services.rebuild_frontend_cache(None);
        datapath.services.enable_translation_on_localhost_for(
            datapath
                .services
                .cached_map_state
                .backends
                .by_index()
                .values(),
            datapath.services.mirrored_maps.node_ports.entries.values(),
        );
        Ok(datapath)
    }

    /// Sets the clock of the programs and of all timers, in a test with [`Options::simulated_start_time`].
    pub fn set_simulated_time(&self, time: std::time::Duration) {
        self.services.maps.set_simulated_time(time);
    }

    /// Returns the part that opens the flow tables.
    pub const fn flows(&self) -> Flows<'_> {
        Flows {
            services: &self.services,
            current_maps: &self.current_maps,
            map_resize_state: &self.map_resize_state,
        }
    }

    /// Returns the part that reads counters and samples.
    pub const fn stats(&self) -> Stats<'_> {
        Stats {
            services: &self.services,
        }
    }

    /// Returns whether the packets of pods and of the node's own processes are translated.
    pub fn serves_internal_clients(&self) -> bool {
        self.options.serves_internal_clients
    }
}

impl Links {
    /// Returns the program `name`, which it loads on first use.
    pub(super) fn load_program<'a, T>(&'a mut self, name: &str) -> Result<&'a mut T>
    where
        &'a mut T: TryFrom<&'a mut Program>,
    {
        load_program(&mut self.ebpf, &self.options.pin_dir, name)
    }

    /// Returns the reader of the packet log, or `None` if packet logging is off. The caller must
    /// drain it to keep its buffer from filling.
    pub fn packet_log(&mut self) -> Result<Option<aya_log::EbpfLogger<&'static dyn log::Log>>> {
        if !self.options.log_packets {
            return Ok(None);
        }
        aya_log::EbpfLogger::init(&mut self.ebpf)
            .map(Some)
            .map_err(|error| DatapathError::Map {
                map: table::AYA_LOGS.name,
                reason: format_error_chain(&error),
            })
    }
}
