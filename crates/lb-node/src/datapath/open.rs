//! Opening the datapath: new, or what an earlier agent has left.

use std::{collections::BTreeSet, fs, panic::resume_unwind, path::PathBuf, sync::Arc, thread};

use aya::{Ebpf, programs::SchedClassifier};
use lb_model::causes;

use super::{
    DatapathError, Lock, Options, Result,
    apply::Live,
    flow_maps::{self, Records},
    host_flows::HostFlows,
    is_maps_dir,
    load::{
        LINKS, Maps, TC_EGRESS, TC_INGRESS, check_pinned, draw_secret, for_this_kernel, load,
        program, refused, xdp_program,
    },
    lock, make_dir, maps_dir, remove_tree,
};

/// The loaded programs and their maps.
pub struct Datapath {
    pub(super) options: Options,
    pub(super) ebpf: Ebpf,
    /// The dry-run twin of the XDP program, over the same maps.
    pub(super) twin: Ebpf,
    pub(super) maps: Maps,
    pub(super) records: Arc<Records>,
    pub(super) host_flows: HostFlows,
    pub(super) live: Live,
    /// The host's ends of pods' cables that the programs are attached to.
    pub(super) pods: BTreeSet<u32>,
    /// Whose sockets are served.
    pub(super) cgroup: Option<PathBuf>,
    _lock: Lock,
}

impl Datapath {
    /// Loads the programs over the maps pinned below `options.pin_dir`, new ones where
    /// there are none, without attaching anything.
    ///
    /// `object` is the kernel program as compiled, `lb_object::OBJECT`. Call
    /// [`super::preflight`] first.
    pub fn open(object: &[u8], options: Options) -> Result<Self> {
        let object = &for_this_kernel(object)?;
        let lock = lock(&options.pin_dir)?;
        let dir = maps_dir(&options.pin_dir);
        make_dir(&dir)?;
        make_dir(&options.pin_dir.join(LINKS))?;
        check_pinned(&dir)?;
        let empty = !dir.join("BACKENDS").exists();
        let new = flow_maps::pinned_buckets(&dir)?.is_none();
        if new {
            // Of a start that failed half-way: they would be of another size.
            flow_maps::unpin(&dir)?;
        }
        let loaded = load(object, &options, &dir, false);
        if new && loaded.is_err() {
            // Or the next start would want as much memory again.
            flow_maps::unpin(&dir)?;
        }
        let mut ebpf = loaded?;
        let mut twin = load(object, &options, &dir, true)?;
        // The verifier takes most of a start: it has two CPUs.
        thread::scope(|scope| {
            let explains = scope.spawn(|| xdp_program(&mut twin, true).map(drop));
            for name in [TC_EGRESS, TC_INGRESS] {
                let classifier: &mut SchedClassifier = program(&mut ebpf, name)?;
                classifier.load().map_err(refused(name))?;
            }
            // Its kind for drivers without XDP waits until an interface wants it.
            xdp_program(&mut ebpf, true)?;
            explains.join().unwrap_or_else(|panic| resume_unwind(panic))
        })?;
        let mut maps = Maps::take(&mut ebpf, &mut twin)?;
        let records = Arc::new(Records::open(&options.pin_dir)?);
        draw_secret(&dir)?;
        let live = if empty {
            Live::default()
        } else {
            Live::read(&mut maps)?
        };
        let mut datapath = Self {
            options,
            ebpf,
            twin,
            maps,
            records,
            host_flows: HostFlows::open(&dir)?,
            live,
            pods: BTreeSet::new(),
            cgroup: None,
            _lock: lock,
        };
        datapath.close_filter();
        datapath.set_near();
        datapath.set_near_frontends(None);
        datapath.doubt_replies()?;
        Ok(datapath)
    }

    /// Removes the maps of other ABI versions: call it once the links run this
    /// version's programs, since nothing reads the old ones any more.
    pub fn remove_other_versions(&self) -> Result<()> {
        let own = maps_dir(&self.options.pin_dir);
        let dir = &self.options.pin_dir;
        for entry in fs::read_dir(dir).map_err(DatapathError::file(dir))? {
            let path = entry.map_err(DatapathError::file(dir))?.path();
            if path != own && is_maps_dir(&path) {
                remove_tree(&path, &mut Vec::new())?;
                tracing::info!("removed {}, maps of another version", path.display());
            }
        }
        Ok(())
    }

    /// The packet log, where it was asked for: drain it to keep its buffer from filling.
    pub fn packet_log(&mut self) -> Result<Option<aya_log::EbpfLogger<&'static dyn log::Log>>> {
        if !self.options.log_packets {
            return Ok(None);
        }
        aya_log::EbpfLogger::init(&mut self.ebpf)
            .map(Some)
            .map_err(|error| DatapathError::Map {
                map: "AYA_LOGS",
                reason: causes(&error),
            })
    }
}
