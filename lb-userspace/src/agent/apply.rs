//! What the maps hold, what it was compiled from, and what there was no room for.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_model::{Desired, ServiceName, Surroundings};
use lb_node::{
    compile::{self, CompileError, Fit, image::MapImage},
    datapath::{Datapath, DatapathError, heap},
};

/// After so long what had no room is tried again: what was given up has rested by then.
const AGAIN: Duration = Duration::from_secs(60);
/// After so long without a compile its memory is given back: the next one would want it again.
const CALM: Duration = Duration::from_secs(1);

/// What is in force.
pub(super) struct InForce {
    /// The services, as far as they were applied.
    pub(super) desired: Desired,
    pub(super) image: MapImage,
    /// What `image` was compiled from, where that is in force: a change of the network that concerns
    /// nobody costs nothing, and one of some endpoints what those take.
    compiled: Option<Compiled>,
    /// What makes the next one short.
    memo: compile::Memo,
    /// What there was no room for, by service.
    pub(super) lacking: BTreeMap<ServiceName, String>,
    /// Since when.
    pub(super) since: Option<Instant>,
    /// When something was compiled last, until what that left is given back.
    compiled_at: Option<Instant>,
}

struct Compiled {
    surroundings: Surroundings,
    /// As much of it as there was room for.
    fit: Fit,
    /// When it was looked for last what has room.
    tried: Instant,
}

impl InForce {
    /// What an earlier agent has left.
    pub(super) fn inherited(datapath: &Datapath) -> Self {
        Self {
            desired: Desired::default(),
            image: datapath.live_image(),
            compiled: None,
            memo: compile::Memo::default(),
            lacking: BTreeMap::new(),
            since: None,
            compiled_at: None,
        }
    }

    /// Whether that is what is in force.
    pub(super) fn is(&self, wanted: &Desired, surroundings: &Surroundings) -> bool {
        let same = |it: &Compiled| it.fit.wanted == *wanted && it.surroundings == *surroundings;
        self.compiled.as_ref().is_some_and(same)
    }

    /// Whether endpoints are others than in what is in force, and nothing else is.
    pub(super) fn differs_by_endpoints(
        &self,
        wanted: &Desired,
        surroundings: &Surroundings,
    ) -> bool {
        self.compiled.as_ref().is_some_and(|it| {
            it.surroundings.is_but_for_endpoints(surroundings)
                && wanted
                    .endpoint_changes(&it.fit.wanted)
                    .is_some_and(|it| !it.is_empty())
        })
    }

    /// Compiles what is wanted and has the maps hold it: all or nothing, or as much as there is room
    /// for.
    pub(super) fn put(
        &mut self,
        wanted: Desired,
        surroundings: Surroundings,
        all: bool,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.compiled_at = Some(Instant::now());
        let (image, compiled) = self.compile(&wanted, surroundings, all, datapath)?;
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
        self.image = image;
        self.desired = wanted;
        self.compiled = Some(compiled);
        self.since = Some(Instant::now());
        Ok(())
    }

    fn compile(
        &mut self,
        wanted: &Desired,
        surroundings: Surroundings,
        all: bool,
        datapath: &mut Datapath,
    ) -> Result<(MapImage, Compiled), CompileError> {
        // Where applying fails, what is in use is neither this nor what was before.
        let before = self.compiled.take();
        let tried = before.as_ref().map(|it| it.tried);
        let in_use = datapath.in_use();
        let before = before
            .as_ref()
            .map(|it| ((&it.fit, &it.surroundings), &self.image));
        let now = (wanted, &surroundings);
        let (image, fit) = if all {
            let image = match before {
                Some(((fit, around), image)) => {
                    let before = ((&fit.desired, around), image);
                    compile::compile_again(before, now, &in_use, &mut self.memo)?
                }
                None => compile::compile_with(wanted, &surroundings, &in_use, &mut self.memo)?,
            };
            (image, Fit::whole(wanted))
        } else {
            compile::compile_fitting(before, now, &in_use, &mut self.memo)?
        };
        for (name, lack) in &fit.lacking {
            if self.lacking.get(name) != Some(&lack.what) {
                tracing::warn!("{}", lack.what);
            }
        }
        let lacking = fit.lacking.iter();
        self.lacking = lacking
            .map(|(name, lack)| (name.clone(), lack.what.clone()))
            .collect();
        let tried = tried.filter(|_| fit.carried).unwrap_or_else(Instant::now);
        let compiled = Compiled {
            surroundings,
            fit,
            tried,
        };
        Ok((image, compiled))
    }

    /// Without a valid source what an earlier agent left stays, but interfaces may have
    /// changed since.
    pub(super) fn refresh_devices(
        &mut self,
        surroundings: &Surroundings,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        self.image.devices = compile::devices(surroundings);
        datapath.apply(&self.image).map(drop)
    }

    /// As much of what is wanted as there was room for, and where it is in force.
    pub(super) fn fitting(&self) -> Option<(&Desired, &Surroundings)> {
        let compiled = self.compiled.as_ref()?;
        Some((&compiled.fit.desired, &compiled.surroundings))
    }

    /// Whether there may be room by now for what had none; all is compiled anew then.
    pub(super) fn may_have_room(&mut self) -> bool {
        let lacks = |it: &mut Compiled| !it.fit.lacking.is_empty() && it.tried.elapsed() > AGAIN;
        self.compiled.take_if(lacks).is_some()
    }

    /// Gives back the memory that the last compile took, unless another may follow.
    pub(super) fn give_memory_back(&mut self) {
        let calm = |it: &mut Instant| it.elapsed() >= CALM;
        if self.compiled_at.take_if(calm).is_some() {
            heap::give_back();
        }
    }
}
