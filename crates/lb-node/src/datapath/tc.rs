//! The classifiers on an interface: TCX links, or on older kernels filters of the
//! `clsact` qdisc.

use std::path::{Path, PathBuf};

use aya::programs::{
    SchedClassifier,
    links::FdLink,
    tc::{SchedClassifierLink, TcAttachOptions, TcAttachType},
};
use lb_model::causes;
use serde::{Deserialize, Serialize};

use super::{
    Datapath, DatapathError, Result,
    clsact::{self, FILTER},
    load::{TC_EGRESS, TC_EGRESS_IP, TC_INGRESS, TC_INGRESS_IP, program, refused},
    pins::{device_is_gone, pinned, remove},
    preflight::kernel_version,
    unpin,
};

/// How TC programs are attached, as the operator asks for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum TcMode {
    /// TCX if the kernel has it, otherwise filters.
    #[default]
    Auto,
    /// TCX links, for kernel 6.6 and newer.
    Tcx,
    /// Filters of the clsact qdisc.
    Clsact,
}

/// How TC programs are attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcKind {
    /// By TCX links.
    Tcx,
    /// As filters of the clsact qdisc.
    Clsact,
}

// === impl TcMode ===

impl TcMode {
    /// What to do on this kernel.
    pub(super) fn kind(self) -> TcKind {
        match self {
            Self::Tcx => TcKind::Tcx,
            Self::Clsact => TcKind::Clsact,
            Self::Auto if kernel_version() >= (6, 6) => TcKind::Tcx,
            Self::Auto => TcKind::Clsact,
        }
    }
}

impl Datapath {
    /// Attaches both classifiers, the reverse path first, in the place of those of an
    /// earlier agent; those for packets without a link header where it is one of `ip`.
    pub(super) fn attach_classifiers(
        &mut self,
        interface: &str,
        ifindex: u32,
        ip: bool,
    ) -> Result<TcKind> {
        let kind = self.options.tc.kind();
        for (name, bare, direction) in [
            (TC_EGRESS, TC_EGRESS_IP, TcAttachType::Egress),
            (TC_INGRESS, TC_INGRESS_IP, TcAttachType::Ingress),
        ] {
            let failed = |reason: String| DatapathError::Attach {
                interface: interface.to_owned(),
                program: name,
                reason,
            };
            let pin = self.tc_pin(name, ifindex, kind);
            let other = self.tc_pin(name, ifindex, kind.other());
            let wanted = if ip { bare } else { name };
            let classifier: &mut SchedClassifier = program(&mut self.ebpf, wanted)?;
            if classifier.fd().is_err() {
                classifier.load().map_err(refused(wanted))?;
            }
            match kind {
                TcKind::Tcx => link(classifier, interface, direction, &pin),
                TcKind::Clsact => clsact::filter(classifier, interface, direction, &pin),
            }
            .map_err(failed)?;
            // Only now, so that there is no moment without either. What both meet is
            // changed once: a packet that was rewritten is no service's any more.
            unpin::link(&other)?;
        }
        Ok(kind)
    }

    /// Where the link or the filter of a classifier is pinned.
    pub(super) fn tc_pin(&self, name: &str, ifindex: u32, kind: TcKind) -> PathBuf {
        match kind {
            TcKind::Tcx => self.pin(name, ifindex),
            TcKind::Clsact => self.pin(&format!("{name}{FILTER}"), ifindex),
        }
    }
}

// === impl TcKind ===

impl TcKind {
    /// As the CLI prints it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcx => "tcx",
            Self::Clsact => "clsact",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Tcx => Self::Clsact,
            Self::Clsact => Self::Tcx,
        }
    }
}

/// Attaches by a TCX link pinned at `pin`, or puts the program under the one there.
pub(super) fn link(
    classifier: &mut SchedClassifier,
    interface: &str,
    direction: TcAttachType,
    pin: &Path,
) -> Result<(), String> {
    if let Some(old) = pinned(pin).map_err(causes)? {
        let link = SchedClassifierLink::try_from(FdLink::from(old)).map_err(causes)?;
        match classifier.attach_to_link(link) {
            // The pin stays; the link's handle closes with the program.
            Ok(_) => return Ok(()),
            Err(error) if device_is_gone(&error) => remove(pin)?,
            Err(error) => return Err(causes(&error)),
        }
    }
    let options = TcAttachOptions::TcxOrder(Default::default());
    let id = classifier
        .attach_with_options(interface, direction, options)
        .map_err(causes)?;
    let link = classifier.take_link(id).map_err(causes)?;
    FdLink::try_from(link)
        .map_err(causes)?
        .pin(pin)
        .map_err(causes)?;
    Ok(())
}
