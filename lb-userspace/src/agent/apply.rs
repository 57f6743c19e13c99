//! The applied state: the contents of the BPF maps, the inputs from which they were compiled, and
//! the services that did not fit.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, NodeFacts, ServiceName};
use lb_node::{
    compile::{self, CompileError, MapCapacityAdmission, image::MapImage},
    datapath::{Datapath, DatapathError, heap},
};

/// Interval between attempts to add the services that did not fit into the BPF maps. By then, the
/// map entries of deleted services and backends can be reused.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time after the last translation of the configuration into BPF map contents at which freed heap
/// memory is returned to the OS. Trimming sooner is wasteful, because the next update would need
/// the memory again.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(1);

/// The configuration that is currently applied to the BPF maps.
pub(super) struct AppliedState {
    /// The desired state that was last applied, after health checks and drains. Includes any
    /// services that did not fit into the BPF maps.
    pub(super) desired: DesiredState,
    pub(super) bpf_map_contents: MapImage,
    /// The inputs from which the current BPF map contents were computed. Used to skip the
    /// computation if nothing changed, and to do it incrementally if only endpoints did.
    last_compile_inputs: Option<CompileInputs>,
    /// Cached intermediate results that speed up the next computation of the BPF map contents.
    compile_cache: compile::CompileCache,
    /// An error message for each service that did not fit into the maps, fully or partly.
    pub(super) map_capacity_errors: BTreeMap<ServiceName, String>,
    /// The time at which this agent last applied a configuration to the maps.
    pub(super) applied_at: Option<Instant>,
    /// The time at which the BPF map contents were last computed. Cleared once the heap memory that
    /// this freed has been returned to the OS.
    heap_trim_pending_since: Option<Instant>,
}

struct CompileInputs {
    node_facts: NodeFacts,
    /// The requested services and endpoints, and the part of them that fitted into the BPF maps.
    services_fitting_in_maps: MapCapacityAdmission,
    /// The time at which the services were last checked against the maps' capacity from scratch.
    map_capacity_checked_at: Instant,
}

impl AppliedState {
    /// Creates the state from the contents that the previous agent left in the pinned maps.
    pub(super) fn from_pinned_maps(datapath: &Datapath) -> Self {
        Self {
            desired: DesiredState::default(),
            bpf_map_contents: datapath.current_map_contents(),
            last_compile_inputs: None,
            compile_cache: compile::CompileCache::default(),
            map_capacity_errors: BTreeMap::new(),
            applied_at: None,
            heap_trim_pending_since: None,
        }
    }

    /// Returns whether the maps were compiled from exactly these inputs.
    pub(super) fn is_up_to_date(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        let same = |last: &CompileInputs| {
            last.services_fitting_in_maps.requested_state == *effective_desired
                && last.node_facts == *node_facts
        };
        self.last_compile_inputs.as_ref().is_some_and(same)
    }

    /// Returns whether the given desired state and node information differ from the last applied
    /// ones in service endpoints, and in nothing else.
    pub(super) fn differs_only_in_endpoints(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        self.last_compile_inputs.as_ref().is_some_and(|last| {
            last.node_facts.eq_ignoring_endpoints(node_facts)
                && effective_desired
                    .diff_if_only_endpoints_changed(&last.services_fitting_in_maps.requested_state)
                    .is_some_and(|changes| !changes.is_empty())
        })
    }

    /// Translates the desired state into BPF map contents and writes them to the kernel. With
    /// `all_or_nothing`, fails if any service exceeds the maps' capacity. Otherwise applies as much
    /// as fits.
    pub(super) fn compile_and_apply(
        &mut self,
        effective_desired: DesiredState,
        node_facts: NodeFacts,
        all_or_nothing: bool,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.heap_trim_pending_since = Some(Instant::now());
        let (image, inputs) = self.compile_bpf_map_contents(
            &effective_desired,
            node_facts,
            all_or_nothing,
            datapath,
        )?;
        let applied = datapath.apply(&image)?;
        if applied.total() > 0 {
            tracing::info!(
                "changed in the kernel: services {}, frontends {}, backends {}, slots {}",
                applied.services,
                applied.frontends,
                applied.backends,
                applied.slots
            );
        }
        self.bpf_map_contents = image;
        self.desired = effective_desired;
        self.last_compile_inputs = Some(inputs);
        self.applied_at = Some(Instant::now());
        Ok(())
    }

    fn compile_bpf_map_contents(
        &mut self,
        effective_desired: &DesiredState,
        node_facts: NodeFacts,
        all_or_nothing: bool,
        datapath: &mut Datapath,
    ) -> Result<(MapImage, CompileInputs), CompileError> {
        // Take the previous inputs: if applying fails, the maps match neither them nor the new
        // ones.
        let previous = self.last_compile_inputs.take();
        let capacity_checked_at = previous.as_ref().map(|last| last.map_capacity_checked_at);
        let in_use = datapath.indices_in_use();
        let previous = previous.as_ref().map(|last| {
            (
                (&last.services_fitting_in_maps, &last.node_facts),
                &self.bpf_map_contents,
            )
        });
        let current = (effective_desired, &node_facts);
        let (image, admitted) = if all_or_nothing {
            let image = match previous {
                Some(((admitted, previous_node_facts), image)) => {
                    let previous = ((&admitted.admitted_state, previous_node_facts), image);
                    compile::compile_incremental(
                        previous,
                        current,
                        &in_use,
                        &mut self.compile_cache,
                    )?
                }
                None => compile::compile_with_cache(
                    effective_desired,
                    &node_facts,
                    &in_use,
                    &mut self.compile_cache,
                )?,
            };
            (image, MapCapacityAdmission::admit_all(effective_desired))
        } else {
            compile::compile_within_map_capacity(
                previous,
                current,
                &in_use,
                &mut self.compile_cache,
            )?
        };
        for (name, error) in &admitted.services_over_capacity {
            if self.map_capacity_errors.get(name) != Some(&error.message) {
                tracing::warn!("{}", error.message);
            }
        }
        let errors = admitted.services_over_capacity.iter();
        self.map_capacity_errors = errors
            .map(|(name, error)| (name.clone(), error.message.clone()))
            .collect();
        let capacity_checked_at = capacity_checked_at
            .filter(|_| admitted.reuses_previous_fallbacks)
            .unwrap_or_else(Instant::now);
        let inputs = CompileInputs {
            node_facts,
            services_fitting_in_maps: admitted,
            map_capacity_checked_at: capacity_checked_at,
        };
        Ok((image, inputs))
    }

    /// Updates only the network interface entries in the BPF maps. Used until a valid configuration
    /// has been loaded: the services from before the agent's restart stay, but interfaces may have
    /// changed.
    pub(super) fn update_interface_map_entries(
        &mut self,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        self.bpf_map_contents.devices = compile::build_device_map(node_facts);
        datapath.apply(&self.bpf_map_contents).map(drop)
    }

    /// Returns the part of the desired state that fitted into the BPF maps, and the node's
    /// interfaces, addresses and peers at that time. `None` if the last apply failed or the maps
    /// are due to be recomputed in full.
    pub(super) fn inputs_that_fit_in_maps(&self) -> Option<(&DesiredState, &NodeFacts)> {
        let inputs = self.last_compile_inputs.as_ref()?;
        Some((
            &inputs.services_fitting_in_maps.admitted_state,
            &inputs.node_facts,
        ))
    }

    /// Forces the next reconcile to recompute the BPF maps in full if services that did not fit
    /// into them are due for another attempt. Returns whether it did so.
    pub(super) fn force_recompile_if_capacity_retry_due(&mut self) -> bool {
        let is_retry_due = |last: &mut CompileInputs| {
            !last
                .services_fitting_in_maps
                .services_over_capacity
                .is_empty()
                && last.map_capacity_checked_at.elapsed() > CAPACITY_RETRY_INTERVAL
        };
        self.last_compile_inputs.take_if(is_retry_due).is_some()
    }

    /// Returns freed heap memory to the OS, once the BPF map contents have not been recomputed for
    /// `HEAP_TRIM_DELAY`.
    pub(super) fn trim_heap_if_idle(&mut self) {
        let is_idle = |compiled_at: &mut Instant| compiled_at.elapsed() >= HEAP_TRIM_DELAY;
        if self.heap_trim_pending_since.take_if(is_idle).is_some() {
            heap::trim_heap();
        }
    }
}
