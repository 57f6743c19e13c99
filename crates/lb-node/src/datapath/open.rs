//! Opens the datapath, either creating it or reusing the maps that a previous agent has pinned.

use std::{collections::BTreeSet, fs, panic::resume_unwind, sync::Arc, thread};

use aya::{Ebpf, programs::SchedClassifier};
use lb_model::format_error_chain;

use super::{
    DatapathError, Options, PinDirLock, Result,
    apply::CachedMapState,
    create_private_dir,
    dispatcher::DISPATCHERS_DIR,
    flow_maps::{self, FlowTables},
    host_flows::HostConnectionMaps,
    is_maps_dir,
    legacy_traffic::LegacyTrafficMaps,
    load::{
        BpfMaps, LINKS_DIR, TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD, adapt_object_to_kernel,
        check_pinned_maps, find_program, init_hash_secret, load_error, load_object,
        load_xdp_program,
    },
    lock_pin_dir, maps_dir, remove_tree,
};

/// The loaded BPF programs and their maps.
pub struct Datapath {
    pub(super) options: Options,
    pub(super) ebpf: Ebpf,
    /// The dry-run copy of the XDP program, which shares the pinned maps.
    pub(super) dry_run_ebpf: Ebpf,
    pub(super) maps: BpfMaps,
    /// The counters of the release that ran before this agent, until they have been taken over.
    pub(super) legacy_traffic: Option<LegacyTrafficMaps>,
    pub(super) flow_tables: Arc<FlowTables>,
    pub(super) host_connection_maps: HostConnectionMaps,
    pub(super) cached_map_state: CachedMapState,
    /// Interface indices of the veths to which this agent has attached its own programs.
    pub(super) veths_with_own_programs: BTreeSet<u32>,
    _lock: PinDirLock,
}

impl Datapath {
    /// Loads the programs without attaching them. Maps pinned below `options.pin_dir` are reused,
    /// and missing ones are created.
    ///
    /// `object` is the compiled BPF object, `lb_object::OBJECT`. Call
    /// [`super::check_bpf_prerequisites`] first.
    pub fn open(object: &[u8], options: Options) -> Result<Self> {
        let object = &adapt_object_to_kernel(object)?;
        let lock = lock_pin_dir(&options.pin_dir)?;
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
        let loaded = load_object(object, &options, &dir, false);
        if flow_tables_are_new && loaded.is_err() {
            // Otherwise the next start would reuse their size and need as much memory again.
            flow_maps::unpin_flow_tables(&dir)?;
        }
        let mut ebpf = loaded?;
        let mut dry_run_ebpf = load_object(object, &options, &dir, true)?;
        // Verification takes most of the startup time, so load the programs on two threads.
        thread::scope(|scope| {
            let dry_run_loader =
                scope.spawn(|| load_xdp_program(&mut dry_run_ebpf, true).map(drop));
            let veth_programs = [TC_TO_POD, TC_FROM_POD].into_iter();
            let veth_programs = veth_programs.filter(|_| options.serves_internal_clients);
            for name in [TC_EGRESS, TC_INGRESS].into_iter().chain(veth_programs) {
                let classifier: &mut SchedClassifier = find_program(&mut ebpf, name)?;
                classifier.load().map_err(load_error(name))?;
            }
            // The program for generic XDP is loaded later, when an interface needs it.
            load_xdp_program(&mut ebpf, true)?;
            dry_run_loader
                .join()
                .unwrap_or_else(|panic| resume_unwind(panic))
        })?;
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
            ebpf,
            dry_run_ebpf,
            maps,
            legacy_traffic,
            flow_tables,
            host_connection_maps: HostConnectionMaps::open(&dir)?,
            cached_map_state: live,
            veths_with_own_programs: BTreeSet::new(),
            _lock: lock,
        };
        datapath.prune_address_filter();
        datapath.sync_cluster_ips()?;
        datapath.rebuild_device_cache();
        datapath.rebuild_frontend_cache(None);
        datapath.force_flow_lookup_for_all_replies()?;
        Ok(datapath)
    }

    /// Returns whether the packets of pods and of the node's own processes are translated.
    pub fn serves_internal_clients(&self) -> bool {
        self.options.serves_internal_clients
    }

    /// Removes the pinned maps of other ABI versions. Call it once all links run this version's
    /// programs, so that nothing reads the old maps.
    pub fn remove_maps_of_other_abi_versions(&self) -> Result<()> {
        let own = maps_dir(&self.options.pin_dir);
        let dir = &self.options.pin_dir;
        for entry in fs::read_dir(dir).map_err(DatapathError::from_io_error(dir))? {
            let path = entry.map_err(DatapathError::from_io_error(dir))?.path();
            if path != own && !path.ends_with(DISPATCHERS_DIR) && is_maps_dir(&path) {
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
