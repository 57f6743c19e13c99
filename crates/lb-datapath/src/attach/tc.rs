//! Attaches the TC programs to an interface, as TCX links or, on older kernels, as filters of the
//! `clsact` qdisc.

use std::path::{Path, PathBuf};

use aya::programs::{
    LinkOrder, SchedClassifier,
    links::FdLink,
    tc::{SchedClassifierLink, TcAttach, TcAttachType},
};
use lb_linux::net;
use lb_model::{TcMechanism, format_error_chain};
use nix::net::if_::if_indextoname;

use super::{
    clsact::{self, FILTER_PIN_SUFFIX},
    pins::{
        API_SERVER_INDEX_PREFIX, BRIDGE_PORT_INDEX_PREFIX, POD_FILTER_INDEX_PREFIX, device_is_gone,
        has_prefix_before_ifindex, open_pinned_link, parse_interface_pin, read_pinned_program_id,
        remove_pin,
    },
    unpin,
};
use crate::{
    Links,
    error::{DatapathError, Result},
    kernel::features,
    load::{
        TC_EGRESS, TC_EGRESS_L3, TC_FROM_POD, TC_INGRESS, TC_INGRESS_L3, TC_TO_POD, load_error,
    },
    options::Options,
    pin_dir::LINKS_DIR,
    verify::{is_loaded, load_program},
};

/// The role of a network device, which determines the TC programs that it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttachRole {
    /// The device leads to clients or to backends on other machines.
    Interface,
    /// The device is the host side of a pod's veth pair, an end of Naru's veth pair for the node's own
    /// processes, or the loopback interface.
    PodVeth,
    /// The device is a port of an attached bridge.
    BridgePort,
}

/// The direction of a TC hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// The hook for packets that the device receives.
    Ingress,
    /// The hook for packets that the device sends.
    Egress,
}

/// The attachment point of one TC program: a device and a direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TcHook {
    pub(crate) role: AttachRole,
    pub(crate) ifindex: u32,
    pub(crate) direction: Direction,
}

/// The position of Naru's program among the TC programs and filters of a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookPosition {
    /// Naru's program runs first, and so sees every packet.
    First,
    /// Other programs or filters run before Naru's, and may end the chain.
    Behind,
    /// Naru's program is not attached.
    Missing,
}

// === impl AttachRole ===

impl AttachRole {
    /// Returns the role of the device that a pinned link is attached to, judging by the pin's name.
    pub(super) fn of_pin(pin: &Path) -> Self {
        let kind = parse_interface_pin(pin).map(|(kind, _)| kind);
        match kind.map(|kind| kind.trim_end_matches(FILTER_PIN_SUFFIX)) {
            Some(TC_FROM_POD | TC_TO_POD) => Self::PodVeth,
            _ if has_prefix_before_ifindex(pin, BRIDGE_PORT_INDEX_PREFIX) => Self::BridgePort,
            _ => Self::Interface,
        }
    }

    pub(crate) fn hook(self, ifindex: u32, direction: Direction) -> TcHook {
        TcHook {
            role: self,
            ifindex,
            direction,
        }
    }
}

// === impl Direction ===

impl Direction {
    /// Both directions in attach order. Reverse NAT must work before the first DNAT.
    pub const BOTH: [Self; 2] = [Self::Egress, Self::Ingress];

    /// Returns the name that `tc` uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    fn attach_type(self) -> TcAttachType {
        match self {
            Self::Ingress => TcAttachType::Ingress,
            Self::Egress => TcAttachType::Egress,
        }
    }
}

// === impl TcHook ===

impl TcHook {
    /// Returns the name of the hook's program on an Ethernet device, which also names its pin.
    fn ethernet_program_name(self) -> &'static str {
        match (self.role, self.direction) {
            (AttachRole::PodVeth, Direction::Ingress) => TC_FROM_POD,
            (AttachRole::PodVeth, Direction::Egress) => TC_TO_POD,
            (_, Direction::Ingress) => TC_INGRESS,
            (_, Direction::Egress) => TC_EGRESS,
        }
    }

    /// Returns the path at which the hook's TCX link, or the program of its clsact filter, is pinned.
    fn pin_path(self, options: &Options, mechanism: TcMechanism) -> PathBuf {
        let (suffix, role_prefix) = match (mechanism, self.role) {
            (TcMechanism::Tcx, AttachRole::BridgePort) => ("", BRIDGE_PORT_INDEX_PREFIX),
            (TcMechanism::Tcx, _) => ("", ""),
            (TcMechanism::Clsact, AttachRole::BridgePort) => {
                (FILTER_PIN_SUFFIX, BRIDGE_PORT_INDEX_PREFIX)
            }
            (TcMechanism::Clsact, AttachRole::PodVeth) => {
                (FILTER_PIN_SUFFIX, POD_FILTER_INDEX_PREFIX)
            }
            (TcMechanism::Clsact, AttachRole::Interface) => (FILTER_PIN_SUFFIX, ""),
        };
        let agent_prefix = match options.serves_api_server {
            true => API_SERVER_INDEX_PREFIX,
            false => "",
        };
        let (kind, ifindex) = (self.ethernet_program_name(), self.ifindex);
        let name = format!("{kind}{suffix}@{agent_prefix}{role_prefix}{ifindex}");
        options.pin_dir.join(LINKS_DIR).join(name)
    }

    /// Returns whether the hook has a pin for either mechanism.
    pub(crate) fn is_pinned(self, options: &Options) -> bool {
        let mut mechanisms = [TcMechanism::Tcx, TcMechanism::Clsact].into_iter();
        mechanisms.any(|mechanism| self.pin_path(options, mechanism).exists())
    }

    fn build_attach_error(self, reason: String) -> DatapathError {
        DatapathError::Attach {
            interface: self.find_interface_name(),
            program: self.ethernet_program_name(),
            reason,
        }
    }

    /// Returns the name of the device, which is empty if it is gone.
    fn find_interface_name(self) -> String {
        let name = if_indextoname(self.ifindex).unwrap_or_default();
        name.to_string_lossy().into_owned()
    }
}

/// Returns the program that a link of this `kind` must run on an interface: for the TC programs of
/// an interface without link-layer headers, their L3 variant.
pub(crate) fn select_l2_or_l3_program(kind: &str, ifindex: u32) -> Result<&str> {
    let l3_variant = match kind {
        TC_INGRESS => TC_INGRESS_L3,
        TC_EGRESS => TC_EGRESS_L3,
        _ => return Ok(kind),
    };
    let link =
        net::query_link(ifindex).map_err(|source| DatapathError::QueryLink { ifindex, source })?;
    Ok(match link.is_some_and(|link| link.mac.is_none()) {
        true => l3_variant,
        false => kind,
    })
}

impl Links {
    /// Returns the mechanism by which the TC programs are attached on this kernel.
    pub fn tc_mechanism(&self) -> TcMechanism {
        self.options.tc_attach_mode.resolve_for_kernel()
    }

    /// Attaches the program of a hook, or replaces that of a previous agent. Does nothing if this
    /// agent has attached it and has not found it missing since.
    pub(crate) fn attach_tc_program(&mut self, hook: TcHook) -> Result<()> {
        let mechanism = self.tc_mechanism();
        // Veths and ports may be many, so only the periodic check of their hooks looks at their pins.
        if self.own_tc_hooks.contains(&hook)
            && (hook.role != AttachRole::Interface
                || hook.pin_path(&self.options, mechanism).exists())
        {
            return Ok(());
        }
        // The other kind of attachment goes last, so that there is no gap. Packets pass both until
        // then, and only this version's program leaves a translated packet alone.
        let other_pin = hook.pin_path(&self.options, mechanism.other_mechanism());
        if other_pin.exists()
            && let Err(error) = self.attach_with_mechanism(hook, mechanism.other_mechanism())
        {
            tracing::warn!(
                "{error}; the change to {} may lose packets",
                mechanism.name()
            );
        }
        self.attach_with_mechanism(hook, mechanism)?;
        unpin::detach_and_remove(&other_pin)?;
        self.own_tc_hooks.insert(hook);
        Ok(())
    }

    fn attach_with_mechanism(&mut self, hook: TcHook, mechanism: TcMechanism) -> Result<()> {
        let pin = hook.pin_path(&self.options, mechanism);
        let direction = hook.direction.attach_type();
        let classifier = self.load_classifier(hook)?;
        match mechanism {
            TcMechanism::Tcx if !features::has_tcx() => {
                Err("this kernel lacks TCX; use --tc auto".to_owned())
            }
            TcMechanism::Tcx => {
                // On a pod's veth DNAT comes first, so that a CNI's programs see the backend's address.
                let order = match (hook.role, hook.direction) {
                    (AttachRole::PodVeth, Direction::Ingress) => LinkOrder::first(),
                    _ => LinkOrder::last(),
                };
                attach_tcx_link(classifier, hook.ifindex, (direction, order), &pin)
            }
            TcMechanism::Clsact => clsact::attach_filter(classifier, hook.ifindex, direction, &pin),
        }
        .map_err(|reason| hook.build_attach_error(reason))
    }

    /// Attaches the TC programs to a device in all `directions`. Returns the error of a failed attempt,
    /// unless the device has disappeared. Pod veths and the bridge ports of virtual machines can
    /// disappear at any time.
    pub(crate) fn attach_to_transient_device(
        &mut self,
        role: AttachRole,
        ifindex: u32,
        directions: &[Direction],
    ) -> Option<DatapathError> {
        let mut hooks = directions
            .iter()
            .map(|&direction| role.hook(ifindex, direction));
        let failure = hooks
            .try_for_each(|hook| self.attach_tc_program(hook))
            .err();
        failure.filter(|_| if_indextoname(ifindex).is_ok_and(|name| !name.is_empty()))
    }

    /// Makes the program of an attached interface run before all other TC programs and filters.
    pub fn move_tc_program_to_front(&mut self, ifindex: u32, direction: Direction) -> Result<()> {
        let (hook, mechanism) = (
            AttachRole::Interface.hook(ifindex, direction),
            self.tc_mechanism(),
        );
        let direction = direction.attach_type();
        let pin = hook.pin_path(&self.options, mechanism);
        match mechanism {
            TcMechanism::Tcx => {
                // The kernel refuses a second link with the same program on one hook.
                unpin::detach_and_remove(&pin)?;
                let place = (direction, LinkOrder::first());
                attach_tcx_link(self.load_classifier(hook)?, ifindex, place, &pin)
            }
            TcMechanism::Clsact if !self.list_tcx_programs(hook)?.is_empty() => {
                Err("TCX programs run before all clsact filters; use --tc auto".to_owned())
            }
            TcMechanism::Clsact => {
                let classifier = self.load_classifier(hook)?;
                clsact::move_filter_to_front(classifier, ifindex, direction, &pin)
            }
        }
        .map_err(|reason| hook.build_attach_error(reason))
    }

    /// Asks the kernel whether Naru's TC program on an interface runs first, runs behind others, or is
    /// missing. A missing one is attached by the next [`crate::Datapath::attach`].
    pub fn locate_tc_program(
        &mut self,
        ifindex: u32,
        direction: Direction,
    ) -> Result<HookPosition> {
        self.find_program_position_on_hook(AttachRole::Interface.hook(ifindex, direction))
    }

    /// Returns the names of the pod veths and bridge ports from which one of Naru's TC programs has been
    /// removed. The next call that attaches programs to these devices restores it.
    pub fn find_veths_and_ports_without_programs(&mut self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for hook in self.own_tc_hooks.clone() {
            if hook.role != AttachRole::Interface
                && self.find_program_position_on_hook(hook)? == HookPosition::Missing
            {
                names.push(hook.find_interface_name());
            }
        }
        names.retain(|name| !name.is_empty());
        names.dedup();
        Ok(names)
    }

    fn find_program_position_on_hook(&mut self, hook: TcHook) -> Result<HookPosition> {
        let pin = hook.pin_path(&self.options, self.tc_mechanism());
        let tcx_programs = self.list_tcx_programs(hook)?;
        let predecessors = match self.tc_mechanism() {
            TcMechanism::Tcx => {
                // A link that cannot be opened, as for lack of file descriptors, may still be attached.
                let link = open_pinned_link(&pin).map_err(|error| {
                    DatapathError::from_io_error(&pin)(std::io::Error::other(format_error_chain(
                        error,
                    )))
                })?;
                let info = link.and_then(|link| FdLink::from(link).info().ok());
                info.and_then(|info| tcx_programs.iter().position(|id| *id == info.program_id()))
            }
            TcMechanism::Clsact => {
                clsact::count_filters_before(&pin, hook.ifindex, hook.direction.attach_type())
                    .map_err(DatapathError::from_io_error(&pin))?
                    .filter(|_| pin.exists())
                    .map(|filters| filters + tcx_programs.len())
            }
        };
        if predecessors.is_none() {
            self.own_tc_hooks.remove(&hook);
        }
        Ok(match predecessors {
            None => HookPosition::Missing,
            Some(0) => HookPosition::First,
            Some(_) => HookPosition::Behind,
        })
    }

    /// Returns the IDs of all TCX programs of a hook, in the order in which they run.
    fn list_tcx_programs(&self, hook: TcHook) -> Result<Vec<u32>> {
        if !features::has_tcx() {
            return Ok(Vec::new());
        }
        match unpin::query_tcx_program_ids(hook.ifindex, hook.direction.attach_type()) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => Ok(Vec::new()),
            ids => ids.map_err(|error| {
                let pin = hook.pin_path(&self.options, TcMechanism::Tcx);
                DatapathError::from_io_error(&pin)(error)
            }),
        }
    }

    /// Returns whether a pod's veth has TCX programs other than this agent's, or cannot be queried.
    pub fn has_third_party_tcx_programs(&self, ifindex: u32) -> bool {
        Direction::BOTH.into_iter().any(|direction| {
            let hooks = [AttachRole::PodVeth, AttachRole::BridgePort]
                .map(|role| role.hook(ifindex, direction));
            // Opening a pin costs far more than the query, and is needed only for the programs of a previous agent.
            let is_own = |id: u32| {
                let mut pins = hooks
                    .iter()
                    .map(|hook| hook.pin_path(&self.options, TcMechanism::Tcx));
                self.loaded_tc_program_ids.contains(&id)
                    || pins.any(|pin| read_pinned_program_id(&pin) == Some(id))
            };
            !self
                .list_tcx_programs(hooks[0])
                .is_ok_and(|ids| ids.into_iter().all(is_own))
        })
    }

    /// Returns the program of a hook, loading it into the kernel on first use.
    fn load_classifier(&mut self, hook: TcHook) -> Result<&mut SchedClassifier> {
        let name = match hook.role {
            AttachRole::Interface => {
                select_l2_or_l3_program(hook.ethernet_program_name(), hook.ifindex)?
            }
            AttachRole::PodVeth | AttachRole::BridgePort => hook.ethernet_program_name(),
        };
        let was_loaded = is_loaded(&self.ebpf, name);
        let classifier: &mut SchedClassifier =
            load_program(&mut self.ebpf, &self.options.pin_dir, name)?;
        if !was_loaded {
            let info = classifier.info().map_err(load_error(name))?;
            self.loaded_tc_program_ids.insert(info.id());
        }
        Ok(classifier)
    }
}

/// Attaches `classifier` with a TCX link pinned at `pin`. If a link is already pinned there,
/// replaces its program instead. A new link gets the place `order` among those of other software.
fn attach_tcx_link(
    classifier: &mut SchedClassifier,
    ifindex: u32,
    (attach_type, order): (TcAttachType, LinkOrder),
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
    let id = classifier
        .attach(ifindex, TcAttach::Tcx { attach_type, order })
        .map_err(format_error_chain)?;
    let link = classifier.take_link(id).map_err(format_error_chain)?;
    FdLink::try_from(link)
        .map_err(format_error_chain)?
        .pin(pin)
        .map_err(format_error_chain)?;
    Ok(())
}
