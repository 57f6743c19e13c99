//! Attaches the TC programs to an interface, as TCX links or, on older kernels, as filters of the
//! `clsact` qdisc.

use std::path::{Path, PathBuf};

use aya::programs::{
    LinkOrder, SchedClassifier,
    links::FdLink,
    tc::{SchedClassifierLink, TcAttachOptions, TcAttachType},
};
use lb_model::format_error_chain;
use serde::{Deserialize, Serialize};

use super::{
    Datapath, DatapathError, Result,
    clsact::{self, FILTER_PIN_SUFFIX},
    features,
    load::{TC_EGRESS, TC_EGRESS_L3, TC_INGRESS, TC_INGRESS_L3, find_program, load_error},
    pins::{
        API_SERVER_FILTER_INDEX_PREFIX, device_is_gone, open_pinned_link, read_pinned_program_id,
        remove_pin,
    },
    unpin,
};

/// The mechanism for attaching TC programs that the operator requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RequestedTcMechanism {
    /// Use TCX if the kernel supports it, otherwise clsact filters.
    #[default]
    Auto,
    /// Use TCX links. Requires Linux 6.6 or newer.
    Tcx,
    /// Use filters of the clsact qdisc.
    Clsact,
}

/// The mechanism by which TC programs are actually attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcMechanism {
    /// The programs are attached with TCX links.
    Tcx,
    /// The programs are attached as filters of the clsact qdisc.
    Clsact,
}

// === impl RequestedTcMechanism ===

impl RequestedTcMechanism {
    /// Resolves the requested mode to the mechanism to use on the running kernel.
    pub(super) fn resolve_for_kernel(self) -> TcMechanism {
        match self {
            Self::Tcx => TcMechanism::Tcx,
            Self::Clsact => TcMechanism::Clsact,
            Self::Auto if features::has_tcx() => TcMechanism::Tcx,
            Self::Auto => TcMechanism::Clsact,
        }
    }
}

impl Datapath {
    /// Attaches the TC egress program and then the TC ingress program, replacing those of a
    /// previous agent. If `is_l3` is set, uses the variants for interfaces without link-layer
    /// headers.
    pub(super) fn attach_classifiers(
        &mut self,
        interface: &str,
        ifindex: u32,
        is_l3: bool,
    ) -> Result<TcMechanism> {
        let kind = self.options.tc_attach_mode.resolve_for_kernel();
        self.is_l3_by_interface.insert(ifindex, is_l3);
        for (name, l3_name, direction) in [
            (TC_EGRESS, TC_EGRESS_L3, TcAttachType::Egress),
            (TC_INGRESS, TC_INGRESS_L3, TcAttachType::Ingress),
        ] {
            let failed = |reason: String| DatapathError::Attach {
                interface: interface.to_owned(),
                program: name,
                reason,
            };
            let pin = self.tc_pin_path(name, ifindex, kind);
            let other_kind_pin = self.tc_pin_path(name, ifindex, kind.other_mechanism());
            let program_name = if is_l3 { l3_name } else { name };
            let classifier: &mut SchedClassifier = find_program(&mut self.ebpf, program_name)?;
            if classifier.fd().is_err() {
                classifier.load().map_err(load_error(program_name))?;
            }
            match kind {
                TcMechanism::Tcx if !features::has_tcx() => {
                    Err("this kernel lacks TCX; use --tc auto".to_owned())
                }
                TcMechanism::Tcx => {
                    attach_tcx_link(classifier, interface, (direction, false), &pin)
                }
                TcMechanism::Clsact => {
                    clsact::attach_filter(classifier, interface, direction, &pin)
                }
            }
            .map_err(failed)?;
            // Remove the other kind of attachment only now, so that there is no gap. A packet that
            // passes both is rewritten once, because it no longer matches a service afterwards.
            unpin::detach_and_remove(&other_kind_pin)?;
        }
        Ok(kind)
    }

    /// Returns whether an interface has TCX programs other than those of Naru's links for
    /// `own_programs`, in the directions of these. Also returns true if the interface no longer exists.
    pub(super) fn has_third_party_tcx_programs(
        &self,
        ifindex: u32,
        own_programs: &[(&str, TcAttachType)],
    ) -> bool {
        let own_ids: Vec<u32> = own_programs
            .iter()
            .filter_map(|(name, _)| read_pinned_program_id(&self.link_pin_path(name, ifindex)))
            .collect();
        !own_programs.iter().all(|&(_, direction)| {
            unpin::query_tcx_program_ids(ifindex, direction)
                .is_ok_and(|ids| ids.iter().all(|id| own_ids.contains(id)))
        })
    }

    /// Returns the pin path of a TC program's TCX link or clsact filter.
    pub(super) fn tc_pin_path(&self, name: &str, ifindex: u32, kind: TcMechanism) -> PathBuf {
        match kind {
            TcMechanism::Tcx => self.link_pin_path(name, ifindex),
            TcMechanism::Clsact if self.options.serves_api_server => {
                let index = format!("{API_SERVER_FILTER_INDEX_PREFIX}{ifindex}");
                self.link_pin_path(&format!("{name}{FILTER_PIN_SUFFIX}"), index)
            }
            TcMechanism::Clsact => {
                self.link_pin_path(&format!("{name}{FILTER_PIN_SUFFIX}"), ifindex)
            }
        }
    }
}

// === impl TcMechanism ===

impl TcMechanism {
    /// Returns the name that the CLI prints: `tcx` or `clsact`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcx => "tcx",
            Self::Clsact => "clsact",
        }
    }

    pub(super) fn other_mechanism(self) -> Self {
        match self {
            Self::Tcx => Self::Clsact,
            Self::Clsact => Self::Tcx,
        }
    }
}

/// Attaches `classifier` with a TCX link pinned at `pin`. If a link is already pinned there,
/// replaces its program instead. A new link goes before or after those of other software.
pub(super) fn attach_tcx_link(
    classifier: &mut SchedClassifier,
    interface: &str,
    (direction, runs_first): (TcAttachType, bool),
    pin: &Path,
) -> Result<(), String> {
    if let Some(old) = open_pinned_link(pin).map_err(format_error_chain)? {
        let link = SchedClassifierLink::try_from(FdLink::from(old)).map_err(format_error_chain)?;
        match classifier.attach_to_link(link) {
            // The pin stays in place. The link's file descriptor is closed together with the
            // program.
            Ok(_) => return Ok(()),
            Err(error) if device_is_gone(&error) => remove_pin(pin)?,
            Err(error) => return Err(format_error_chain(&error)),
        }
    }
    let options = TcAttachOptions::TcxOrder(match runs_first {
        true => LinkOrder::first(),
        false => LinkOrder::last(),
    });
    let id = classifier
        .attach_with_options(interface, direction, options)
        .map_err(format_error_chain)?;
    let link = classifier.take_link(id).map_err(format_error_chain)?;
    FdLink::try_from(link)
        .map_err(format_error_chain)?
        .pin(pin)
        .map_err(format_error_chain)?;
    Ok(())
}
