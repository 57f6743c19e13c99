//! The applied state: the contents of the BPF maps, the inputs from which they were compiled, and
//! the services that did not fit.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, NodeFacts, ServiceName};
use lb_node::{
    compile::{self, Admission, CompileError, image::MapImage},
    datapath::{Datapath, DatapathError, heap},
};

/// Interval between attempts to fit services that exceeded the maps' capacity. By then, freed IDs
/// and slots have passed their grace period.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time without a compile after which freed heap memory is returned to the OS. Trimming sooner is
/// wasteful, because the next compile would need the memory again.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(1);

/// The configuration that is currently applied to the BPF maps.
pub(super) struct AppliedState {
    /// The effective desired state that was last applied, including any services that did not fit
    /// into the maps.
    pub(super) desired: DesiredState,
    pub(super) map_image: MapImage,
    /// The inputs of the last applied compile. Used to skip a compile if nothing changed, and to
    /// compile incrementally if only endpoints did.
    last_compile: Option<CompileInputs>,
    /// Cached intermediate results that speed up the next compile.
    compile_cache: compile::CompileCache,
    /// An error message for each service that did not fit into the maps, fully or partly.
    pub(super) capacity_errors: BTreeMap<ServiceName, String>,
    /// The time at which this agent last applied a configuration to the maps.
    pub(super) applied_at: Option<Instant>,
    /// The time of the last compile. Cleared once the heap has been trimmed after that compile.
    untrimmed_compile_at: Option<Instant>,
}

struct CompileInputs {
    node_facts: NodeFacts,
    /// The effective desired state, and the part of it that fitted into the maps.
    admitted: Admission,
    /// The time at which the services were last checked against the maps' capacity from scratch.
    capacity_checked_at: Instant,
}

impl AppliedState {
    /// Creates the state from the contents that the previous agent left in the pinned maps.
    pub(super) fn from_pinned_maps(datapath: &Datapath) -> Self {
        Self {
            desired: DesiredState::default(),
            map_image: datapath.live_image(),
            last_compile: None,
            compile_cache: compile::CompileCache::default(),
            capacity_errors: BTreeMap::new(),
            applied_at: None,
            untrimmed_compile_at: None,
        }
    }

    /// Returns whether the maps were compiled from exactly these inputs.
    pub(super) fn is_up_to_date(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        let same = |last: &CompileInputs| {
            last.admitted.requested == *effective_desired && last.node_facts == *node_facts
        };
        self.last_compile.as_ref().is_some_and(same)
    }

    /// Returns whether these inputs differ from the last applied ones in endpoints, and in nothing
    /// else.
    pub(super) fn differs_only_in_endpoints(
        &self,
        effective_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> bool {
        self.last_compile.as_ref().is_some_and(|last| {
            last.node_facts.eq_ignoring_endpoints(node_facts)
                && effective_desired
                    .endpoint_changes(&last.admitted.requested)
                    .is_some_and(|changes| !changes.is_empty())
        })
    }

    /// Compiles the effective desired state and writes the result to the maps. With
    /// `all_or_nothing`, fails if any service exceeds the maps' capacity. Otherwise applies as much
    /// as fits.
    pub(super) fn compile_and_apply(
        &mut self,
        effective_desired: DesiredState,
        node_facts: NodeFacts,
        all_or_nothing: bool,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.untrimmed_compile_at = Some(Instant::now());
        let (image, inputs) =
            self.compile_map_image(&effective_desired, node_facts, all_or_nothing, datapath)?;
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
        self.map_image = image;
        self.desired = effective_desired;
        self.last_compile = Some(inputs);
        self.applied_at = Some(Instant::now());
        Ok(())
    }

    fn compile_map_image(
        &mut self,
        effective_desired: &DesiredState,
        node_facts: NodeFacts,
        all_or_nothing: bool,
        datapath: &mut Datapath,
    ) -> Result<(MapImage, CompileInputs), CompileError> {
        // Take the previous inputs: if applying fails, the maps match neither them nor the new
        // ones.
        let previous = self.last_compile.take();
        let capacity_checked_at = previous.as_ref().map(|last| last.capacity_checked_at);
        let in_use = datapath.indices_in_use();
        let previous = previous
            .as_ref()
            .map(|last| ((&last.admitted, &last.node_facts), &self.map_image));
        let current = (effective_desired, &node_facts);
        let (image, admitted) = if all_or_nothing {
            let image = match previous {
                Some(((admitted, previous_node_facts), image)) => {
                    let previous = ((&admitted.admitted, previous_node_facts), image);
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
            (image, Admission::admit_all(effective_desired))
        } else {
            compile::compile_with_admission(previous, current, &in_use, &mut self.compile_cache)?
        };
        for (name, error) in &admitted.degraded {
            if self.capacity_errors.get(name) != Some(&error.message) {
                tracing::warn!("{}", error.message);
            }
        }
        let errors = admitted.degraded.iter();
        self.capacity_errors = errors
            .map(|(name, error)| (name.clone(), error.message.clone()))
            .collect();
        let capacity_checked_at = capacity_checked_at
            .filter(|_| admitted.carried_over)
            .unwrap_or_else(Instant::now);
        let inputs = CompileInputs {
            node_facts,
            admitted,
            capacity_checked_at,
        };
        Ok((image, inputs))
    }

    /// Updates only the interface entries in the maps. Used while the source has never been valid:
    /// the previous agent's services stay, but interfaces may have changed.
    pub(super) fn refresh_devices(
        &mut self,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        self.map_image.devices = compile::compile_devices(node_facts);
        datapath.apply(&self.map_image).map(drop)
    }

    /// Returns the part of the applied state that fitted into the maps, and the node facts that it
    /// was compiled with. `None` if the last apply failed or a full compile is pending.
    pub(super) fn admitted_inputs(&self) -> Option<(&DesiredState, &NodeFacts)> {
        let inputs = self.last_compile.as_ref()?;
        Some((&inputs.admitted.admitted, &inputs.node_facts))
    }

    /// Discards the cached compile inputs if services that did not fit are due for another attempt,
    /// which forces a full compile. Returns whether it did so.
    pub(super) fn invalidate_if_capacity_retry_due(&mut self) -> bool {
        let is_retry_due = |last: &mut CompileInputs| {
            !last.admitted.degraded.is_empty()
                && last.capacity_checked_at.elapsed() > CAPACITY_RETRY_INTERVAL
        };
        self.last_compile.take_if(is_retry_due).is_some()
    }

    /// Returns the heap memory freed after the last compile to the OS, once no compile has run for
    /// `HEAP_TRIM_DELAY`.
    pub(super) fn trim_heap_if_idle(&mut self) {
        let is_idle = |compiled_at: &mut Instant| compiled_at.elapsed() >= HEAP_TRIM_DELAY;
        if self.untrimmed_compile_at.take_if(is_idle).is_some() {
            heap::trim_heap();
        }
    }
}
