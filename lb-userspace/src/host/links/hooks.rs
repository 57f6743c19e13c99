//! Plans the programs on the selected interfaces, and records where they are attached. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::Family;
use lb_datapath::{
    AttachMode, AttachedHook, HookObstacle, HookPurpose, PlannedHook, PlannedInterfaces,
    needs_promiscuous_mode,
};
use lb_linux::net::{Link, LinkKind, NetworkSnapshot};

use super::HostInterfaces;
use crate::host::{
    attach_mode::{HookChoice, WantedHook},
    discovery::InterfaceRole,
};

impl HostInterfaces {
    /// Keeps the `attached` interfaces of the previous agent for their open connections. Each comes with whether it may
    /// keep native XDP.
    pub(crate) fn adopt_interfaces_of_previous_agent(
        &mut self,
        attached: BTreeMap<u32, bool>,
        snapshot: &NetworkSnapshot,
    ) {
        let links = attached
            .keys()
            .filter_map(|index| snapshot.links.get(index));
        let adopted = links.filter(|link| snapshot.leads_off_host(link, true));
        self.previous_roles = adopted
            .map(|link| (link.index, InterfaceRole::BackendsOnly))
            .collect();
        self.inherited = Some(attached);
    }

    /// Chooses the hook of each interface in the plan. `with_own_routing` has the interfaces to which a routing rule or a
    /// VRF applies.
    pub(crate) fn choose_hooks(
        &mut self,
        requested: AttachMode,
        snapshot: &NetworkSnapshot,
        mut with_own_routing: BTreeSet<(u32, Family)>,
    ) {
        let mut previous_choices = std::mem::take(&mut self.hook_choices);
        let mut selected = Vec::from_iter(self.plan.interfaces.clone());
        // Backend-only interfaces come first, because replies need reverse NAT from the first request on.
        selected.sort_by_key(|(_, planned)| planned.role);
        let describe = |link: &Link, purpose, mode| PlannedHook {
            ifindex: link.index,
            name: link.name.clone(),
            purpose,
            mode: link.mac.map(|_| mode),
            carries_vlans: mode != AttachMode::Tc && snapshot.carries_vlans(link),
            obstacle: None,
        };
        let mut hooks = Vec::new();
        for (index, planned) in selected {
            let Some(link) = snapshot.links.get(&index) else {
                continue;
            };
            let choice = match previous_choices.remove(&index) {
                Some(previous) => previous.follow(planned.hook),
                None => {
                    let keeps_native_xdp = requested == AttachMode::Auto
                        && link.kind == LinkKind::Other
                        && lb_datapath::may_reset_link_for_xdp(&link.card)
                        && self.has_inherited_native_xdp(index);
                    HookChoice::new(planned.hook, keeps_native_xdp)
                }
            };
            self.hook_choices.insert(index, choice);
            let purpose = match planned.role {
                InterfaceRole::Uplink => HookPurpose::Uplink,
                _ => HookPurpose::Further,
            };
            hooks.push(PlannedHook {
                obstacle: match planned.hook {
                    WantedHook::Impossible(reason) => Some(HookObstacle::Impossible(reason)),
                    WantedHook::Harmful(reason) => Some(HookObstacle::Harmful(reason)),
                    WantedHook::Mode(_) | WantedHook::AwaitsSpeed => None,
                },
                ..describe(link, purpose, choice.mode)
            });
        }
        // Native XDP could reset a link that Naru does not otherwise need.
        let sides = self.plan.side_interfaces.iter();
        let sides = sides.filter_map(|index| snapshot.links.get(index));
        hooks.extend(sides.map(|link| describe(link, HookPurpose::Side, AttachMode::Tc)));

        let wanted = BTreeSet::from_iter(hooks.iter().map(|hook| hook.ifindex));
        with_own_routing.retain(|(index, _)| wanted.contains(index));
        let promiscuous = snapshot
            .links
            .values()
            .filter(|link| needs_promiscuous_mode(&link.card) && self.is_client_facing(link.index));
        self.hooks = PlannedInterfaces {
            attached_vlans: snapshot.find_vlans_at_or_below_interfaces(wanted.into_iter()),
            promiscuous: promiscuous
                .map(|link| (link.index, link.name.clone()))
                .collect(),
            with_own_routing,
            hooks,
        };
    }

    /// Returns the interfaces' part of the host's plan. `describe_wait` says why a link must not be reset now, and is
    /// told whether the link has this agent's programs, which keep serving meanwhile.
    pub(crate) fn plan_hooks(
        &self,
        attached: &BTreeMap<u32, AttachedHook>,
        describe_wait: impl Fn(&Link, bool) -> Option<String>,
    ) -> PlannedInterfaces {
        let mut planned = self.hooks.clone();
        for hook in &mut planned.hooks {
            let current = attached.get(&hook.ifindex);
            if (self.plan.interfaces.get(&hook.ifindex))
                .is_some_and(|interface| interface.hook.tries_native_xdp())
                && current.is_none_or(|current| current.planned_mode != hook.mode)
                && let Some(link) = self.by_index.get(&hook.ifindex)
            {
                hook.obstacle =
                    describe_wait(link, current.is_some()).map(HookObstacle::AwaitsTurn);
            }
        }
        planned
    }

    /// Records the interfaces that have this agent's programs.
    pub(crate) fn record_attachments(&mut self, attached: &BTreeMap<u32, AttachedHook>) {
        let attachments = attached.values().map(|hook| hook.attachment.clone());
        let (sides, selected): (Vec<_>, Vec<_>) = attachments
            .partition(|attachment| self.plan.side_interfaces.contains(&attachment.ifindex));
        self.bpf_attachments = (selected.into_iter())
            .map(|attachment| (attachment.interface.clone(), attachment))
            .collect();
        self.non_announcing_client_attachments = (sides.into_iter())
            .map(|attachment| (attachment.ifindex, attachment))
            .collect();
        self.inherited = None;
    }

    /// Returns the interfaces for the map `DEVICES`, each with whether it runs native XDP. Those are the attached ones, or
    /// at a start those that are about to be attached.
    pub(crate) fn list_devices(&self) -> BTreeMap<u32, bool> {
        let Some(inherited) = &self.inherited else {
            let attachments = self.bpf_attachments.values();
            return attachments
                .map(|attachment| (attachment.ifindex, attachment.is_native_xdp))
                .collect();
        };
        // While the previous agent's programs forward, a further interface must not appear until it is attached.
        let selected = || self.interfaces_selected_for_attachment();
        let is_forwarding = selected().any(|index| inherited.contains_key(&index));
        // Without its mark for native XDP, TC ingress would translate what XDP has already rewritten.
        selected()
            .filter(|index| !is_forwarding || inherited.contains_key(index))
            .map(|index| (index, self.has_inherited_native_xdp(index)))
            .collect()
    }

    fn has_inherited_native_xdp(&self, index: u32) -> bool {
        (self.inherited.as_ref()).is_some_and(|inherited| inherited.get(&index) == Some(&true))
    }
}
