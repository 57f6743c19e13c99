//! The applied state: the contents of the BPF maps, and the inputs from which they were compiled.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::{Addr, AddressRoles};
use lb_compile::image::{LiveMapState, MapEntryShortage, MapImage, MapLimits};
use lb_datapath::{Datapath, DatapathError, MapWriteCounts, heap};
use lb_findings::{Finding, FindingId};
use lb_model::{DesiredState, NodeFacts};

/// Bounds of the delay before the agent tries again to write the services for which the BPF maps had no
/// room. The first retry comes when recently freed map entries may be reused, and the delay then
/// doubles.
const MIN_SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Time after the last translation of the configuration into BPF map contents at which freed heap
/// memory is returned to the OS. Trimming sooner is wasteful, because the next update would need
/// the memory again.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(1);

/// The configuration that is currently applied to the BPF maps.
pub(crate) struct AppliedState {
    /// The desired state that was last applied, after health checks and drains.
    pub(crate) desired: DesiredState,
    pub(crate) bpf_map_contents: MapImage,
    /// The node facts from which, together with `desired`, the current BPF map contents were
    /// computed. `None` if the next compile must not be skipped or done incrementally.
    node_facts: Option<NodeFacts>,
    /// Cached intermediate results that speed up the next computation of the BPF map contents.
    compile_cache: lb_compile::CompileCache,
    /// The last time at which the BPF maps newly ran out of entries for a service. The retry delay
    /// grows from then on.
    map_entry_shortage_began_at: Instant,
    /// The capacities to which `bpf_map_contents` keeps.
    map_limits: MapLimits,
    /// The remedy if those are reduced.
    growth_remedy: Option<String>,
    /// The time at which this agent last applied a configuration to the maps.
    pub(crate) applied_at: Option<Instant>,
    /// The time at which the BPF map contents were last computed. Cleared once the heap memory that
    /// this freed has been returned to the OS.
    heap_trim_pending_since: Option<Instant>,
}

impl AppliedState {
    /// Returns the least interval of work that visits all services, which bounds its share of the CPU time
    /// in a large cluster.
    pub(crate) fn scale_interval_to_services(&self) -> Duration {
        Duration::from_millis(self.desired.services.len() as u64)
    }

    /// Creates the state from the contents that the previous agent left in the pinned maps.
    pub(crate) fn from_pinned_maps(bpf_map_contents: MapImage) -> Self {
        Self {
            desired: DesiredState::default(),
            bpf_map_contents,
            node_facts: None,
            compile_cache: lb_compile::CompileCache::default(),
            map_entry_shortage_began_at: Instant::now(),
            map_limits: MapLimits::default(),
            growth_remedy: None,
            applied_at: None,
            heap_trim_pending_since: None,
        }
    }

    /// Returns whether the maps hold any service, which may be the previous agent's.
    pub(crate) fn has_services(&self) -> bool {
        !self.bpf_map_contents.lookup_table_by_service.is_empty()
    }

    /// Returns whether the maps were compiled from exactly these inputs.
    pub(crate) fn is_up_to_date(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        self.last_compile_inputs() == Some((effective_desired, node_facts))
    }

    /// Returns whether the given desired state and node information differ from the last applied
    /// ones in service endpoints, and in nothing else.
    pub(crate) fn differs_only_in_endpoints(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        self.node_facts.as_ref().is_some_and(|last| {
            last.eq_ignoring_endpoint_placement(node_facts)
                && effective_desired
                    .diff_if_only_endpoints_changed(&self.desired)
                    .is_some_and(|changes| !changes.is_empty())
        })
    }

    /// Translates the desired state into BPF map contents and writes them to the kernel. If it must wait for larger maps,
    /// the call fails, but the services that are in the maps get their new endpoints.
    pub(crate) fn compile_and_apply(
        &mut self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let applied = self.apply_whole(effective_desired, node_facts, datapath);
        if let Err(error) = &applied
            && matches!(error.downcast_ref(), Some(DatapathError::MapsGrowing))
            && self.applied_at.is_some()
            && let interim = self.desired.with_endpoints_from(effective_desired)
            && interim != self.desired
        {
            self.apply_whole(&interim, node_facts, datapath)?;
        }
        applied
    }

    fn apply_whole(
        &mut self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.heap_trim_pending_since = Some(Instant::now());
        let (image, applied) = loop {
            let limits = datapath.read_map_limits();
            match self.compile_and_write(effective_desired, node_facts, datapath) {
                // A map has just failed to grow, so the next image leaves out what does not fit.
                Err(_) if datapath.read_map_limits() != limits => {}
                result => break result?,
            }
        };
        self.map_limits = datapath.read_map_limits();
        self.growth_remedy = self
            .map_limits
            .are_reduced()
            .then(|| datapath.describe_growth_remedy());
        if applied.total() > 0 {
            if let Some(changes) =
                super::change_log::describe_changes(&self.desired, effective_desired)
            {
                tracing::info!("applied {changes}");
            }
            tracing::debug!(
                "changed in the kernel: services {}, frontends {}, backends {}, slots {}",
                applied.services,
                applied.frontends,
                applied.backends,
                applied.slots
            );
        }
        let has_new_shortage = !image
            .map_entry_shortages
            .is_subset(&self.bpf_map_contents.map_entry_shortages);
        self.bpf_map_contents = image;
        if has_new_shortage {
            self.map_entry_shortage_began_at = Instant::now();
        }
        self.desired.clone_from(effective_desired);
        self.node_facts = Some(node_facts.clone());
        self.applied_at = Some(Instant::now());
        Ok(())
    }

    fn compile_and_write(
        &mut self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> anyhow::Result<(MapImage, MapWriteCounts)> {
        let in_use = LiveMapState {
            limits: datapath.read_map_limits(),
            ..datapath.services.snapshot_live_map_state()
        };
        let cache = &mut self.compile_cache;
        // Take the previous facts: if applying fails, the maps match neither the old nor the new
        // inputs.
        let image = match self.node_facts.take() {
            Some(previous_facts) => lb_compile::compile_incremental(
                ((&self.desired, &previous_facts), &self.bpf_map_contents),
                (effective_desired, node_facts),
                &in_use,
                cache,
            )?,
            None => lb_compile::compile_with_cache(effective_desired, node_facts, &in_use, cache)?,
        };
        let applied = datapath.apply(&image)?;
        Ok((image, applied))
    }

    /// Returns a finding for each kind of map entry that has run out, with the first service that did
    /// not get all it needs.
    pub(crate) fn list_findings(&self) -> Vec<Finding> {
        let shortages: Vec<_> = self.bpf_map_contents.map_entry_shortages.iter().collect();
        let by_kind = shortages.chunk_by(|left, right| left.0 == right.0);
        let findings = by_kind.filter_map(|services| {
            let (shortage, name) = services.first()?;
            let message = match services.len() - 1 {
                0 => format!("{}: {}", name.label(), shortage.describe()),
                more => format!("{} and {more} more: {}", name.label(), shortage.describe()),
            };
            let message = match &self.growth_remedy {
                Some(remedy) if *shortage == MapEntryShortage::Growth => {
                    format!("{message}; {remedy}")
                }
                _ => message,
            };
            let finding = Finding::from_error(FindingId::MapsFull, name, message);
            Some(finding.demote_unless(*shortage != MapEntryShortage::TableSize))
        });
        findings.collect()
    }

    /// Returns the VIPs on which a service has a usable backend. A VIP may occur several times.
    pub(crate) fn list_vips_with_usable_backend(&self) -> impl Iterator<Item = IpAddr> {
        let services = self.desired.services.values();
        let usable = services.filter(|service| service.has_usable_endpoint());
        let frontends = usable.flat_map(|service| &service.frontends);
        frontends.map(|frontend| frontend.addr.ip())
    }

    pub(crate) fn vip_has_usable_backend(&self, ip: IpAddr) -> bool {
        self.list_vips_with_usable_backend().any(|vip| vip == ip)
    }

    /// Returns whether `ip` has this role in the maps.
    pub(crate) fn has_role(&self, ip: IpAddr, role: AddressRoles) -> bool {
        let roles = self.bpf_map_contents.addresses.get(&Addr::from(ip));
        roles.is_some_and(|roles| roles.contains(role))
    }

    /// Updates only the network interface entries in the BPF maps. Used until a valid configuration
    /// has been loaded: the services from before the agent's restart stay, but interfaces may have
    /// changed.
    pub(crate) fn update_interface_map_entries(
        &mut self,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        self.bpf_map_contents.devices = lb_compile::build_device_map(node_facts);
        datapath.apply(&self.bpf_map_contents).map(drop)
    }

    /// Returns the desired state and the node facts that the maps were compiled from. `None` if the
    /// last apply failed or the maps are due to be recomputed in full.
    pub(crate) fn last_compile_inputs(&self) -> Option<(&DesiredState, &NodeFacts)> {
        Some((&self.desired, self.node_facts.as_ref()?))
    }

    /// Forces the next reconcile to recompute the BPF maps in full if services that lack map
    /// entries are due for another attempt, as they are once a map has grown. Returns whether it did so.
    pub(crate) fn force_recompile_if_shortage_retry_due(&mut self, datapath: &Datapath) -> bool {
        let is_due = self.applied_at.is_some_and(|applied_at| {
            let delay = applied_at.duration_since(self.map_entry_shortage_began_at);
            applied_at.elapsed() > delay.clamp(MIN_SHORTAGE_RETRY_DELAY, MAX_SHORTAGE_RETRY_DELAY)
        });
        (is_due || datapath.read_map_limits() != self.map_limits)
            && !self.bpf_map_contents.map_entry_shortages.is_empty()
            && self.node_facts.take().is_some()
    }

    /// Returns freed heap memory to the OS, once the BPF map contents have not been recomputed for
    /// `HEAP_TRIM_DELAY`.
    pub(crate) fn trim_heap_if_idle(&mut self) {
        let is_idle = |compiled_at: &mut Instant| compiled_at.elapsed() >= HEAP_TRIM_DELAY;
        if self.heap_trim_pending_since.take_if(is_idle).is_some() {
            heap::trim_heap();
        }
    }
}

/// Returns the VIPs that the BPF maps mark as eligible for announcement.
pub(crate) fn list_announceable_vips(datapath: &Datapath) -> BTreeSet<IpAddr> {
    let addresses = datapath.services.addresses();
    addresses
        .filter(|(_, usage)| usage.contains(AddressRoles::ANNOUNCED))
        .map(|(addr, _)| addr.to_ip())
        .collect()
}
