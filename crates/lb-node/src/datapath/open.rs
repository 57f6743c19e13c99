//! Opens the datapath, either creating it or reusing the maps that a previous agent has pinned.

use std::{collections::BTreeSet, fs, sync::Arc};

use aya::{Ebpf, programs::sk_lookup::SkLookupLink};
use lb_model::format_error_chain;

use super::{
    DatapathError, Options, PinDirLock, PreloadedPrograms, Result,
    apply::CachedMapState,
    capacity::Capacities,
    create_private_dir,
    dispatcher::DISPATCHERS_DIR,
    flow_maps::{self, FlowTables},
    host_flows::HostConnectionMaps,
    is_maps_dir,
    legacy_traffic::LegacyTrafficMaps,
    load::{
        BpfMaps, LINKS_DIR, TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD, XDP, check_pinned_maps,
        final_pin_path, init_hash_secret, load_objects, load_programs,
    },
    lock_pin_dir,
    map_dirs::{self, maps_dir},
    map_generation::MapGeneration,
    remove_tree,
    resize::ResizeState,
    socket::SOCKET_PROGRAMS,
    tc::TcHook,
    tether,
};

/// The loaded BPF programs and their maps.
pub struct Datapath {
    pub(super) options: Options,
    /// The compiled object, from which the programs are loaded again for maps of another size.
    pub(super) object: &'static [u8],
    pub(super) ebpf: Ebpf,
    /// The dry-run copy of the XDP program, which shares the pinned maps.
    pub(super) dry_run_ebpf: Ebpf,
    pub(super) maps: BpfMaps,
    /// The counters of the release that ran before this agent, until they have been taken over.
    pub(super) legacy_traffic: Option<LegacyTrafficMaps>,
    pub(super) flow_tables: Arc<FlowTables>,
    pub(super) host_connection_maps: HostConnectionMaps,
    pub(super) cached_map_state: CachedMapState,
    /// The TC hooks to which this agent has attached its own programs.
    pub(super) own_tc_hooks: BTreeSet<TcHook>,
    /// The interfaces that the previous agent was attached to without native XDP.
    pub(super) inherited_without_native_xdp: BTreeSet<u32>,
    /// The link of the `sk_lookup` program, which must outlast a replacement of `ebpf`.
    pub(super) sk_lookup_link: Option<SkLookupLink>,
    pub(super) capacities: Capacities,
    pub(super) map_generation: MapGeneration,
    pub(super) resize: ResizeState,
    _lock: PinDirLock,
}

impl Datapath {
    /// Loads the programs without attaching them. Maps pinned below `options.pin_dir` are reused,
    /// and missing ones are created. Reused maps keep their size until [`Self::resize_maps_if_needed`].
    ///
    /// `object` is the compiled BPF object, `lb_object::OBJECT`. Call
    /// [`super::check_bpf_prerequisites`] first.
    pub fn open(object: &'static [u8], options: Options) -> Result<Self> {
        tether::detach_if_tether_is_cut(&options.pin_dir)?;
        let lock = lock_pin_dir(&options.pin_dir)?;
        map_dirs::clean_up_after_previous_agent(&options.pin_dir, final_pin_path)?;
        let dir = maps_dir(&options.pin_dir);
        create_private_dir(&dir)?;
        create_private_dir(&options.pin_dir.join(LINKS_DIR))?;
        check_pinned_maps(&dir)?;
        let legacy_traffic = LegacyTrafficMaps::open_if_pinned(&dir)?;
        let maps_are_new = !dir.join("BACKENDS").exists();
        let flow_tables_are_new = flow_maps::pinned_bucket_count(&dir)?.is_none();
        if flow_tables_are_new {
            // Remove leftovers of a start that failed halfway, which may have a different size.
            flow_maps::unpin_flow_tables(&dir)?;
        }
        let capacities = Capacities::read_or_choose(&options)?;
        let loaded = load_objects(object, &options, &capacities, &[]);
        if flow_tables_are_new && loaded.is_err() {
            // Otherwise the next start would reuse their size and need as much memory again.
            flow_maps::unpin_flow_tables(&dir)?;
        }
        let (mut ebpf, mut dry_run_ebpf) = loaded?;
        if capacities.are_known_to_releases() {
            map_dirs::move_to_full_capacity_abi(&options.pin_dir)?;
        }
        let dir = maps_dir(&options.pin_dir);
        tether::tie_programs_to_tether(&mut ebpf, &options.pin_dir)?;
        // The programs for generic XDP and layer 3 are loaded later, when an interface needs them.
        let mut programs = vec![TC_INGRESS, TC_EGRESS];
        if options.preloaded_programs == PreloadedPrograms::WithXdp {
            programs.insert(0, XDP);
        }
        if options.serves_internal_clients {
            programs.extend([TC_FROM_POD, TC_TO_POD]);
            programs.extend(SOCKET_PROGRAMS);
        }
        if options.preloaded_programs != PreloadedPrograms::None {
            load_programs(&mut ebpf, &mut dry_run_ebpf, &programs)?;
        }
        let mut maps = BpfMaps::take_from_objects(&mut ebpf, &mut dry_run_ebpf)?;
        let flow_tables = Arc::new(FlowTables::open(&options.pin_dir)?);
        init_hash_secret(&dir)?;
        let live = if maps_are_new {
            CachedMapState::default()
        } else {
            CachedMapState::read_from_maps(&mut maps)?
        };
        let mut datapath = Self {
            options,
            object,
            ebpf,
            dry_run_ebpf,
            maps,
            legacy_traffic,
            flow_tables,
            host_connection_maps: HostConnectionMaps::open(&dir)?,
            cached_map_state: live,
            own_tc_hooks: BTreeSet::new(),
            inherited_without_native_xdp: BTreeSet::new(),
            sk_lookup_link: None,
            capacities,
            map_generation: MapGeneration::default(),
            resize: ResizeState::default(),
            _lock: lock,
        };
        datapath.inherited_without_native_xdp = datapath.list_interfaces_without_native_xdp()?;
        datapath.prune_address_filter();
        datapath.sync_cluster_ips()?;
        datapath.rebuild_device_cache();
        datapath.rebuild_frontend_cache(None);
        Ok(datapath)
    }

    /// Returns whether the packets of pods and of the node's own processes are translated.
    pub fn serves_internal_clients(&self) -> bool {
        self.options.serves_internal_clients
    }

    /// Returns the ABI version under which the maps are pinned.
    pub fn map_abi_version(&self) -> u32 {
        map_dirs::pinned_abi_version(&self.options.pin_dir)
    }

    /// Removes the pinned maps of other ABI versions. Call it once all links run this version's
    /// programs, so that nothing reads the old maps.
    pub fn remove_maps_of_other_abi_versions(&self) -> Result<()> {
        let dir = &self.options.pin_dir;
        let own = [
            maps_dir(dir),
            map_dirs::agent_maps_dir(dir),
            map_dirs::staging_dir(dir),
            dir.join(DISPATCHERS_DIR),
        ];
        for entry in fs::read_dir(dir).map_err(DatapathError::from_io_error(dir))? {
            let path = entry.map_err(DatapathError::from_io_error(dir))?.path();
            if !own.contains(&path) && is_maps_dir(&path) {
                remove_tree(&path, &mut Vec::new())?;
                tracing::info!("removed {}, maps of another version", path.display());
            }
        }
        Ok(())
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
                map: "AYA_LOGS",
                reason: format_error_chain(&error),
            })
    }
}
