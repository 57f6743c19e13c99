//! Attaches the BPF programs to the planned interfaces.

use std::collections::{BTreeSet, btree_map::Entry};

use lb_datapath::{AttachMode, Datapath, DatapathError};
use lb_linux::net::{Link, LinkKind, NetworkSnapshot, XdpFeatures};
use lb_model::DesiredState;

use super::HostInterfaces;
use crate::{
    host::{
        attach_mode::{HookChoice, WantedHook},
        attach_turns::XdpAttachTimeSlot,
        discovery::InterfaceRole,
        plan::PlannedInterface,
    },
    options::Options,
};

/// A failure to attach the BPF programs to an interface, or to detach them.
pub(crate) struct AttachFailure {
    pub(crate) message: String,
    /// Whether the failure makes a starting agent exit. A failure to attach is fatal only on an
    /// uplink.
    pub(crate) is_fatal: bool,
}

impl AttachFailure {
    fn non_fatal(error: impl ToString) -> Self {
        Self {
            message: error.to_string(),
            is_fatal: false,
        }
    }
}

impl HostInterfaces {
    /// Attaches to the selected interfaces that are not attached yet, and detaches from all others.
    pub(crate) fn sync_attachments(
        &mut self,
        options: &Options,
        desired: Option<&DesiredState>,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<AttachFailure> {
        let mut failures = Vec::new();
        self.bpf_attachments.retain(|name, attachment| {
            let link = snapshot.links.get(&attachment.ifindex);
            let exists = link.is_some_and(|link| link.name == *name);
            if !exists {
                tracing::warn!("interface {name} is gone");
            }
            exists && self.plan.interfaces.contains_key(&attachment.ifindex)
        });
        self.non_announcing_client_attachments
            .retain(|index, _| self.plan.side_interfaces.contains(index));
        match datapath
            .links
            .detach_interfaces_except(&self.list_wanted_interfaces().collect())
        {
            Ok(detached) => {
                for link in detached
                    .iter()
                    .filter_map(|index| snapshot.links.get(index))
                {
                    tracing::info!(
                        "detached from {}: it is neither discovered nor named by --interface",
                        link.name
                    );
                }
            }
            Err(error) => failures.push(AttachFailure {
                message: error.to_string(),
                is_fatal: true,
            }),
        }
        let written = self.write_attached_vlans(snapshot, datapath);
        failures.extend(written.err().map(AttachFailure::non_fatal));
        // Attach to backend-only interfaces first, because replies need reverse NAT from the first
        // request on.
        let mut planned = Vec::from_iter(self.plan.interfaces.clone());
        planned.sort_by_key(|(_, planned)| planned.role);
        (self.hook_choices).retain(|index, _| self.plan.interfaces.contains_key(index));
        for (index, planned) in planned {
            if let Some(link) = snapshot.links.get(&index) {
                let attached = self.sync_attachment(link, planned, options, desired, datapath);
                failures.extend(attached.err());
            }
        }
        let errors = self.sync_vlan_stripping(options.attach_mode, datapath, snapshot);
        failures.extend(errors.into_iter().map(AttachFailure::non_fatal));
        failures.extend(self.attach_non_announcing_client_interfaces(datapath, snapshot));
        self.refresh_xdp_redirect_targets();
        let links = snapshot.links.values();
        let announcing = Vec::from_iter(links.filter(|link| self.is_client_facing(link.index)));
        let synced = self.promiscuous_cards.sync(announcing.into_iter());
        failures.extend(synced.err().map(AttachFailure::non_fatal));
        failures
    }

    /// Returns the interfaces that have the programs, or are about to get them.
    pub(crate) fn list_wanted_interfaces(&self) -> impl Iterator<Item = u32> {
        let side_interfaces = self.plan.side_interfaces.iter().copied();
        side_interfaces.chain(self.interfaces_selected_for_attachment())
    }

    /// Tells the programs on parent devices which VLANs have programs of their own.
    pub(crate) fn write_attached_vlans(
        &self,
        snapshot: &NetworkSnapshot,
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        let vlans = snapshot.find_vlans_at_or_below_interfaces(self.list_wanted_interfaces());
        datapath.services.set_attached_vlans(&vlans)
    }

    /// Attaches to an interface, unless it is attached in the mode that suits it.
    fn sync_attachment(
        &mut self,
        link: &Link,
        planned: PlannedInterface,
        options: &Options,
        desired: Option<&DesiredState>,
        datapath: &mut Datapath,
    ) -> Result<(), AttachFailure> {
        let to_failure = |error: DatapathError| AttachFailure {
            message: error.to_string(),
            is_fatal: planned.role == InterfaceRole::Uplink,
        };
        let refuse_native_xdp = |reason: &str| DatapathError::NoNativeXdp {
            interface: link.name.clone(),
            reason: reason.to_owned(),
        };
        let request_outcome = match planned.hook {
            WantedHook::Impossible(reason) => return Err(to_failure(refuse_native_xdp(reason))),
            WantedHook::Harmful(reason) => Err(AttachFailure::non_fatal(refuse_native_xdp(reason))),
            _ => Ok(()),
        };
        let previous = self.hook_choices.get(&link.index).copied();
        let choice = match previous {
            Some(previous) => previous.follow(planned.hook),
            None => {
                let keeps_native_xdp = options.attach_mode == AttachMode::Auto
                    && link.kind == LinkKind::Other
                    && lb_datapath::may_reset_link_for_xdp(&link.card)
                    && datapath.links.has_native_xdp(link.index);
                HookChoice::new(planned.hook, keeps_native_xdp)
            }
        };
        let is_attached = self.bpf_attachments.contains_key(&link.name);
        if is_attached && previous.is_none_or(|previous| previous.mode == choice.mode) {
            self.hook_choices.insert(link.index, choice);
            return request_outcome;
        }
        datapath
            .prepare_attachment(link.mac.map(|_| choice.mode))
            .map_err(AttachFailure::non_fatal)?;
        // TC keeps serving an attached interface until its turn.
        let turn = match is_attached {
            true => XdpAttachTimeSlot::find_for_link(options, desired, link),
            false => XdpAttachTimeSlot::find_for_first_attachment(options, desired, link),
        };
        if let Some(turn) =
            turn.filter(|turn| planned.hook.tries_native_xdp() && !turn.may_attach_now())
        {
            return Err(AttachFailure::non_fatal(turn.describe_wait(&link.name)));
        }
        self.hook_choices.insert(link.index, choice);
        self.bpf_attachments.remove(&link.name);
        let outcome = self.attach_interface(choice.mode, datapath, link);
        outcome.map_err(to_failure).and(request_outcome)
    }

    /// Finds the interfaces with native XDP that can send redirected frames. Returns whether they have
    /// changed, which the kernel does not report as a change of the link.
    pub(crate) fn refresh_xdp_redirect_targets(&mut self) -> bool {
        let mut targets = self.interfaces_with_native_xdp();
        // XDP sends a frame back out of its own interface without a redirect.
        let has_other_interface = targets.len() > 1;
        targets.retain(|index| {
            let can_send = |link: &Link| match XdpFeatures::query(link.index) {
                Ok(features) => {
                    lb_datapath::can_send_redirected_frames(&link.card, features, link.mtu)
                }
                Err(error) => {
                    tracing::debug!("{}: its XDP features are unknown: {error}", link.name);
                    false
                }
            };
            has_other_interface && self.by_index.get(index).is_some_and(can_send)
        });
        std::mem::replace(&mut self.xdp_redirect_targets, targets) != self.xdp_redirect_targets
    }

    /// Attaches the TC programs to the interfaces that are selected only because clients may be behind
    /// them, such as a VPN, unless they have the programs already. Native XDP is not used there,
    /// because attaching it could reset a link that Naru does not otherwise need.
    fn attach_non_announcing_client_interfaces(
        &mut self,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<AttachFailure> {
        let mut failures = Vec::new();
        for link in self
            .plan
            .side_interfaces
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            let Entry::Vacant(entry) = self.non_announcing_client_attachments.entry(link.index)
            else {
                continue;
            };
            let mode = link.mac.map(|_| AttachMode::Tc);
            if let Err(error) = datapath.prepare_attachment(mode) {
                failures.push(AttachFailure::non_fatal(error));
                continue;
            }
            match datapath.attach(&link.name, link.index, mode) {
                Ok(attachment) => {
                    tracing::info!("using interface {}: clients may be behind it", link.name);
                    entry.insert(attachment);
                }
                Err(error) => failures.push(AttachFailure::non_fatal(format!(
                    "{error}; clients behind this interface are not served. To leave it alone, name the others with --interface"
                ))),
            }
        }
        failures
    }

    /// Disables the NIC's VLAN tag stripping on the interfaces with native XDP, and restores it on all
    /// others. Call it after attaching, when it is known which interfaces have native XDP: some drivers
    /// without native XDP reset the NIC when this setting changes.
    fn sync_vlan_stripping(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<DatapathError> {
        let mut errors = Vec::new();
        let native = self.interfaces_with_native_xdp();
        for link in native.iter().filter_map(|index| snapshot.links.get(index)) {
            match datapath
                .links
                .disable_vlan_stripping(&link.name, link.index)
            {
                Ok(false) if snapshot.carries_vlans(link) => {
                    let outcome =
                        self.fall_back_to_tc_for_stripped_vlans(requested, datapath, link);
                    errors.extend(outcome.err());
                }
                outcome => errors.extend(outcome.err()),
            }
        }
        // An interface that failed to attach may still run the previous agent's native program.
        let attached = self.attached_interfaces();
        let mut keep = self.interfaces_with_native_xdp();
        let selected = self.interfaces_selected_for_attachment();
        keep.extend(selected.filter(|index| !attached.contains(index)));
        errors.extend(datapath.links.restore_vlan_stripping_except(&keep).err());
        errors
    }

    fn interfaces_with_native_xdp(&self) -> BTreeSet<u32> {
        let attachments = self.bpf_attachments.values();
        let native = attachments.filter(|attachment| attachment.is_native_xdp);
        native.map(|attachment| attachment.ifindex).collect()
    }

    /// Switches an interface whose driver always strips VLAN tags to TC, which sees them. Only
    /// warns if the operator has `requested` native XDP.
    fn fall_back_to_tc_for_stripped_vlans(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let problem = "carries VLANs, and its driver hides their tags from native XDP";
        if requested == AttachMode::Native {
            if self
                .ifindexes_warned_about_vlan_stripping
                .insert(link.index)
            {
                tracing::warn!(
                    "{} {problem}, so clients in a VLAN may get no answer; use --attach auto",
                    link.name
                );
            }
            return Ok(());
        }
        tracing::info!("{} {problem}: using TC alone", link.name);
        self.bpf_attachments.remove(&link.name);
        self.attach_interface(AttachMode::Tc, datapath, link)
    }

    fn attach_interface(
        &mut self,
        mode: AttachMode,
        datapath: &mut Datapath,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let attachment = datapath.attach(&link.name, link.index, link.mac.map(|_| mode))?;
        self.bpf_attachments.insert(link.name.clone(), attachment);
        Ok(())
    }
}
