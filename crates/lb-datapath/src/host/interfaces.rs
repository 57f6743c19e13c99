//! Attaches the programs to the planned interfaces, and remembers how.

use std::collections::{BTreeMap, BTreeSet};

use lb_model::InterfaceAttachment;

use super::{
    failure::{FailureKind, HostFailure},
    plan::{HookObstacle, HookPurpose, HostPart, PlannedHook, PlannedInterfaces},
};
use crate::{
    AttachMode, Datapath, attach::vlan, error::DatapathError, kernel::promiscuous::PromiscuousCards,
};

/// The programs that this agent has attached to one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedHook {
    /// The mode of the plan. [`AttachMode::Auto`] may have resulted in TC alone.
    pub planned_mode: Option<AttachMode>,
    /// The result.
    pub attachment: InterfaceAttachment,
}

#[derive(Default)]
pub(super) struct InterfaceWriter {
    pub(super) attached: BTreeMap<u32, AttachedHook>,
    /// The interfaces that have been reported as stripping VLAN tags under `--attach native`.
    warned_about_vlan_stripping: BTreeSet<u32>,
    promiscuous_cards: PromiscuousCards,
}

impl InterfaceWriter {
    pub(super) fn attach_all(
        &mut self,
        planned: &PlannedInterfaces,
        datapath: &mut Datapath,
    ) -> Vec<HostFailure> {
        self.attached.retain(|index, attached| {
            (planned.hooks.iter())
                .any(|hook| hook.ifindex == *index && hook.name == attached.attachment.interface)
        });
        let hooks = planned.hooks.iter();
        let mut failures =
            Vec::from_iter(hooks.filter_map(|hook| self.attach(hook, datapath).err()));
        let mut errors = self.sync_vlan_stripping(&planned.hooks, datapath);
        errors.extend(self.promiscuous_cards.sync(&planned.promiscuous).err());
        failures.extend(errors.into_iter().map(report_temporary));
        failures
    }

    /// Attaches to an interface, unless it is attached in the planned mode.
    fn attach(&mut self, hook: &PlannedHook, datapath: &mut Datapath) -> Result<(), HostFailure> {
        let report = |error: DatapathError| match hook.purpose {
            HookPurpose::Uplink => {
                HostFailure::new(HostPart::Interfaces, FailureKind::Fatal, error)
            }
            HookPurpose::Further => report_temporary(error),
            HookPurpose::Side => report_temporary(format!(
                "{error}; clients behind this interface are not served. To leave it alone, name the others with --interface"
            )),
        };
        let refuse_native_xdp = |reason: &str| DatapathError::NoNativeXdp {
            interface: hook.name.clone(),
            reason: reason.to_owned(),
        };
        if let Some(HookObstacle::Impossible(reason)) = hook.obstacle {
            return Err(report(refuse_native_xdp(reason)));
        }
        let current = self.attached.get(&hook.ifindex);
        if current.is_none_or(|current| current.planned_mode != hook.mode) {
            // The verifier works while the node waits for its turn.
            (datapath.prepare_attachment(hook.mode)).map_err(report_temporary)?;
            if let Some(HookObstacle::AwaitsTurn(message)) = &hook.obstacle {
                return Err(report_temporary(message));
            }
            self.attach_in_mode(hook, hook.mode, datapath)
                .map_err(report)?;
            if hook.purpose == HookPurpose::Side {
                tracing::info!("using interface {}: clients may be behind it", hook.name);
            }
        }
        match hook.obstacle {
            Some(HookObstacle::Harmful(reason)) => Err(report_temporary(refuse_native_xdp(reason))),
            _ => Ok(()),
        }
    }

    fn attach_in_mode(
        &mut self,
        hook: &PlannedHook,
        mode: Option<AttachMode>,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        self.attached.remove(&hook.ifindex);
        let attached = AttachedHook {
            planned_mode: hook.mode,
            attachment: datapath.attach(&hook.name, hook.ifindex, mode)?,
        };
        self.attached.insert(hook.ifindex, attached);
        Ok(())
    }

    /// Turns off the stripping of VLAN tags on the interfaces with native XDP, and restores it on all others. This
    /// follows the attachment, because some drivers without native XDP reset the card when the setting changes.
    fn sync_vlan_stripping(
        &mut self,
        hooks: &[PlannedHook],
        datapath: &mut Datapath,
    ) -> Vec<DatapathError> {
        let mut errors = Vec::new();
        for hook in hooks {
            if self.has_native_xdp(hook) != Some(true) {
                continue;
            }
            let disabled = (datapath.links).disable_vlan_stripping(&hook.name, hook.ifindex);
            errors.extend(match disabled {
                Ok(false) if hook.carries_vlans => self.fall_back_to_tc(hook, datapath).err(),
                outcome => outcome.err(),
            });
        }
        // An interface that failed to attach may still run the previous agent's native program.
        let kept = (hooks.iter()).filter(|hook| self.has_native_xdp(hook) != Some(false));
        let kept = kept.map(|hook| hook.ifindex).collect();
        errors.extend(vlan::restore_vlan_stripping(&datapath.options.pin_dir, &kept).err());
        errors
    }

    /// Returns `None` for an interface that is not attached.
    fn has_native_xdp(&self, hook: &PlannedHook) -> Option<bool> {
        Some(self.attached.get(&hook.ifindex)?.attachment.is_native_xdp)
    }

    /// Switches an interface whose driver always strips VLAN tags to TC, which sees them. Only warns if the operator
    /// has requested native XDP.
    fn fall_back_to_tc(
        &mut self,
        hook: &PlannedHook,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        let (name, problem) = (
            &hook.name,
            "carries VLANs, and its driver hides their tags from native XDP",
        );
        if hook.mode != Some(AttachMode::Native) {
            tracing::info!("{name} {problem}: using TC alone");
            return self.attach_in_mode(hook, Some(AttachMode::Tc), datapath);
        }
        if self.warned_about_vlan_stripping.insert(hook.ifindex) {
            tracing::warn!(
                "{name} {problem}, so clients in a VLAN may get no answer; use --attach auto"
            );
        }
        Ok(())
    }
}

fn report_temporary(message: impl ToString) -> HostFailure {
    HostFailure::temporary(HostPart::Interfaces, message)
}
