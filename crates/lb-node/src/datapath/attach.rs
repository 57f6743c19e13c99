//! Attaches the BPF programs to interfaces. The links are pinned, so that they outlive the agent.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs,
    path::{Path, PathBuf},
};

use aya::programs::{Xdp, XdpMode, links::FdLink, xdp::XdpLink};
use lb_model::format_error_chain;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use super::{
    Datapath, DatapathError, Options, Result,
    dispatcher::DispatcherPins,
    drivers::ResettingDriver,
    load::{LINKS_DIR, TC_EGRESS, TC_INGRESS, XDP, load_error, load_xdp_program},
    map_dirs::list_pins,
    pins::{
        device_is_gone, find_errno, is_api_server_filter_pin, open_pinned_link, parse_interface_pin,
    },
    pod_veths::is_pod_veth_link_kind,
    tc::TcMechanism,
    unpin,
};

/// The kind in the name of a native XDP link's pin.
pub(super) const NATIVE_XDP_LINK: &str = "xdp-native";
/// The kind in the name of a generic XDP link's pin.
pub(super) const GENERIC_XDP_LINK: &str = "xdp-generic";

/// The XDP attach mode that the operator requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum AttachMode {
    /// Use native XDP if the driver supports it and delivers packets as they are on the wire;
    /// otherwise use generic XDP.
    #[default]
    Auto,
    /// Run XDP in each network card's driver, and fail if a driver does not support it. Tunnels
    /// still use generic XDP.
    Native,
    /// Run XDP in the kernel's receive path, after the driver. Works on any interface, but is
    /// slower.
    Generic,
}

/// Describes how Naru's programs are attached to one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAttachment {
    /// The interface's name.
    pub interface: String,
    /// The interface's index.
    pub ifindex: u32,
    /// Whether XDP runs in the driver (`native`) or in the receive path (`generic`).
    #[serde(rename = "native")]
    pub is_native_xdp: bool,
    /// The mechanism by which the TC programs are attached: TCX or clsact.
    #[serde(rename = "tc")]
    pub tc_mechanism: TcMechanism,
    /// Whether this is a layer 3 interface without link-layer headers (WireGuard, PPP). Such
    /// interfaces get no XDP program.
    #[serde(default)]
    #[serde(rename = "ip")]
    pub is_l3: bool,
    /// Whether XDP is left to another agent, because this one serves the address of an API server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "tc_only")]
    pub is_tc_only: bool,
}

impl InterfaceAttachment {
    /// Returns the XDP mode for display: `native`, `generic` or `no`.
    pub fn xdp_mode_name(&self) -> &'static str {
        match (self.is_l3 || self.is_tc_only, self.is_native_xdp) {
            (true, _) => "no",
            (false, true) => "native",
            (false, false) => "generic",
        }
    }
}

impl Options {
    /// Returns whether the pin directory has links of an agent that differs from this one in
    /// [`Self::serves_api_server`]. Taking them over would remove that agent's services.
    pub fn has_links_of_other_kind_of_agent(&self) -> Result<bool> {
        let names = list_pins(&self.pin_dir.join(LINKS_DIR))?;
        let pins = names.iter().map(Path::new);
        Ok(pins
            .filter(|pin| parse_interface_pin(pin).is_some())
            .any(|pin| is_api_server_filter_pin(pin) != self.serves_api_server))
    }
}

impl Datapath {
    /// Returns [`Options::serves_api_server`].
    pub fn serves_api_server(&self) -> bool {
        self.options.serves_api_server
    }

    /// Attaches the programs to an interface, or replaces those of a previous agent without losing
    /// a packet. The program for replies is attached first. `mode` is `None` for a layer 3
    /// interface, which gets no XDP program.
    pub fn attach(
        &mut self,
        interface: &str,
        ifindex: u32,
        mode: Option<AttachMode>,
    ) -> Result<InterfaceAttachment> {
        let (is_l3, is_tc_only) = (mode.is_none(), self.options.serves_api_server);
        let mode = mode.filter(|_| !is_tc_only);
        if let Some(mode) = mode {
            // Load the XDP program before replacing anything, so that old and new programs run side
            // by side as briefly as possible.
            load_xdp_program(&mut self.ebpf, mode != AttachMode::Generic)?;
        }
        let tc = self.attach_classifiers(interface, ifindex, is_l3)?;
        // From now on TC egress tracks the host's new connections; adopt the existing ones.
        self.import_existing_host_connections(&self.map_contents_for_diff());
        let native = match mode {
            Some(mode) => self.attach_xdp(interface, ifindex, mode)?,
            None => false,
        };
        Ok(InterfaceAttachment {
            interface: interface.to_owned(),
            ifindex,
            is_native_xdp: native,
            tc_mechanism: tc,
            is_l3,
            is_tc_only,
        })
    }

    /// Returns whether all links of `attachment`, and its XDP dispatcher, are still pinned.
    pub fn is_attached(&self, attachment: &InterfaceAttachment) -> bool {
        let index = attachment.ifindex;
        let tc = |name| {
            self.tc_pin_path(name, index, attachment.tc_mechanism)
                .exists()
        };
        let xdp = || {
            attachment.is_l3
                || attachment.is_tc_only
                || self.xdp_pin_path(index, attachment.is_native_xdp).exists()
        };
        let dispatcher = || !attachment.is_native_xdp || self.dispatcher_pins(index).are_complete();
        tc(TC_EGRESS) && tc(TC_INGRESS) && xdp() && dispatcher()
    }

    /// Returns the path at which the XDP dispatcher of an interface with native XDP is pinned.
    pub fn dispatcher_pin_path(&self, ifindex: u32) -> PathBuf {
        self.dispatcher_pins(ifindex).dispatcher
    }

    /// Detaches the programs from every interface whose index is not in `keep`, including
    /// interfaces that no longer exist. Pod veths are not affected. Returns the indices of the
    /// detached interfaces.
    pub fn detach_interfaces_except(&mut self, keep: &BTreeSet<u32>) -> Result<BTreeSet<u32>> {
        self.detach_matching_links(|kind, index| {
            !is_pod_veth_link_kind(kind) && !keep.contains(&index)
        })
    }

    /// Removes generic XDP from an interface and leaves its TC programs. Returns whether it was attached.
    pub fn detach_generic_xdp(&mut self, ifindex: u32) -> Result<bool> {
        let pin = self.xdp_pin_path(ifindex, false);
        let was_attached = pin.exists();
        unpin::detach_and_remove(&pin)?;
        Ok(was_attached)
    }

    /// Returns the indices of the interfaces that have pinned programs, excluding pod veths.
    pub fn attached_interfaces(&self) -> Result<BTreeSet<u32>> {
        let pins = self.interface_pins()?.into_iter();
        let pins = pins.filter(|(kind, ..)| !is_pod_veth_link_kind(kind));
        Ok(pins.map(|(_, index, _)| index).collect())
    }

    /// Lists the kind, interface index and path of every link that is pinned for an interface.
    fn interface_pins(&self) -> Result<Vec<(String, u32, PathBuf)>> {
        let dir = self.options.pin_dir.join(LINKS_DIR);
        let mut pins = Vec::new();
        for entry in fs::read_dir(&dir).map_err(DatapathError::from_io_error(&dir))? {
            let path = entry.map_err(DatapathError::from_io_error(&dir))?.path();
            if let Some((kind, index)) = parse_interface_pin(&path) {
                pins.push((kind.to_owned(), index, path));
            }
        }
        Ok(pins)
    }

    /// Detaches every pinned link for which `should_detach(kind, ifindex)` is true. Returns the
    /// indices of the affected interfaces.
    pub(super) fn detach_matching_links(
        &self,
        should_detach: impl Fn(&str, u32) -> bool,
    ) -> Result<BTreeSet<u32>> {
        let mut detached = BTreeSet::new();
        for (kind, index, path) in self.interface_pins()? {
            if should_detach(&kind, index) {
                unpin::detach_and_remove(&path)?;
                if kind == NATIVE_XDP_LINK {
                    self.dispatcher_pins(index).remove_pins()?;
                }
                detached.insert(index);
            }
        }
        Ok(detached)
    }

    /// Returns the pin path of an interface's link. The path contains the ifindex, because an
    /// interface name can be reassigned to another device.
    pub(super) fn link_pin_path(&self, kind: &str, ifindex: impl Display) -> PathBuf {
        self.options
            .pin_dir
            .join(LINKS_DIR)
            .join(format!("{kind}@{ifindex}"))
    }

    /// Attaches the XDP program. Returns true if it runs in native mode and false for generic mode.
    fn attach_xdp(&mut self, interface: &str, ifindex: u32, mode: AttachMode) -> Result<bool> {
        let native_pin = self.xdp_pin_path(ifindex, true);
        let generic_pin = self.xdp_pin_path(ifindex, false);
        // A previous agent's link cannot switch between native and generic mode. It is reused if
        // its mode is acceptable, and removed otherwise.
        let tries_native = match mode {
            AttachMode::Auto if generic_pin.exists() => {
                let program = load_xdp_program(&mut self.ebpf, false)?;
                if update_xdp_link(program, interface, &generic_pin)? {
                    return Ok(false);
                }
                true
            }
            AttachMode::Auto | AttachMode::Native => true,
            AttachMode::Generic => false,
        };
        if tries_native {
            unpin::detach_and_remove(&generic_pin)?;
            let attached = self.attach_native_xdp(interface, ifindex);
            if !native_pin.exists() {
                self.dispatcher_pins(ifindex).remove_pins()?;
            }
            match attached {
                Err(DatapathError::NoNativeXdp { reason, .. }) if mode == AttachMode::Auto => {
                    tracing::info!(
                        "{interface}: its driver has no native XDP ({reason}); using generic XDP"
                    );
                }
                attached => return attached.map(|()| true),
            }
        }
        unpin::detach_and_remove(&native_pin)?;
        self.dispatcher_pins(ifindex).remove_pins()?;
        // Generic XDP needs no dispatcher, because replacing its program does not involve the
        // driver.
        let program = load_xdp_program(&mut self.ebpf, false)?;
        if !update_xdp_link(program, interface, &generic_pin)? {
            create_xdp_link(program, interface, ifindex, false, &generic_pin)?;
        }
        Ok(false)
    }

    /// Installs the XDP program behind the interface's dispatcher. The driver is involved only if it
    /// does not run that dispatcher yet.
    fn attach_native_xdp(&mut self, interface: &str, ifindex: u32) -> Result<()> {
        let (pin, dispatcher_pins) = (
            self.xdp_pin_path(ifindex, true),
            self.dispatcher_pins(ifindex),
        );
        let program = load_xdp_program(&mut self.ebpf, true)?.fd();
        let mut dispatcher = dispatcher_pins.install_program(program.map_err(load_error(XDP))?)?;
        let driver = ResettingDriver::find_for_interface(interface);
        let dispatcher_id = dispatcher.info().map_err(load_error(XDP))?.id();
        if read_linked_program_id(interface, &pin)?.is_some_and(|id| id != dispatcher_id) {
            let action = "replacing the driver's XDP program with the dispatcher";
            let driver = driver.filter(|driver| driver.resets_on_replacement);
            log_driver_attachment(interface, action, driver);
        }
        // The kernel does not call the driver if the link already has this program. The update also
        // reveals a link whose device is gone.
        if update_xdp_link(&mut dispatcher, interface, &pin)? {
            return Ok(());
        }
        log_driver_attachment(interface, "attaching the XDP dispatcher", driver);
        create_xdp_link(&mut dispatcher, interface, ifindex, true, &pin)
    }

    fn xdp_pin_path(&self, ifindex: u32, native: bool) -> PathBuf {
        let kind = if native {
            NATIVE_XDP_LINK
        } else {
            GENERIC_XDP_LINK
        };
        self.link_pin_path(kind, ifindex)
    }

    fn dispatcher_pins(&self, ifindex: u32) -> DispatcherPins {
        DispatcherPins::for_interface(&self.options.pin_dir, ifindex)
    }
}

/// Logs that a driver is about to get an XDP program, with a warning if it will reset the link.
fn log_driver_attachment(interface: &str, action: &str, driver: Option<ResettingDriver>) {
    match driver {
        Some(ResettingDriver { name, .. }) => tracing::warn!(
            "{interface}: {action}; the driver {name} resets the device for this, and the link may \
             be down for some seconds. Restarts and upgrades will not repeat it"
        ),
        None => tracing::info!("{interface}: {action}"),
    }
}

/// Returns the ID of the program behind the XDP link that is pinned at `pin`, if there is one.
fn read_linked_program_id(interface: &str, pin: &Path) -> Result<Option<u32>> {
    open_pinned_link(pin)
        .and_then(|link| link.map(|link| FdLink::from(link).info()).transpose())
        .map(|info| info.map(|info| info.program_id()))
        .map_err(|error| xdp_attach_error(interface, format_error_chain(error)))
}

/// Replaces the program behind a previous agent's XDP link. Returns false if there is no such link
/// or its device is gone.
fn update_xdp_link(program: &mut Xdp, interface: &str, pin: &Path) -> Result<bool> {
    let failed = |reason| xdp_attach_error(interface, reason);
    let Some(old) = open_pinned_link(pin)
        .map_err(format_error_chain)
        .map_err(failed)?
    else {
        return Ok(false);
    };
    let link = XdpLink::try_from(FdLink::from(old));
    let link = link.map_err(format_error_chain).map_err(failed)?;
    match program.attach_to_link(link) {
        Ok(_) => Ok(true),
        Err(error) if device_is_gone(&error) => {
            fs::remove_file(pin).map_err(DatapathError::from_io_error(pin))?;
            Ok(false)
        }
        Err(error) => Err(failed(format_error_chain(error))),
    }
}

fn create_xdp_link(
    program: &mut Xdp,
    interface: &str,
    ifindex: u32,
    native: bool,
    pin: &Path,
) -> Result<()> {
    let failed = |reason| xdp_attach_error(interface, reason);
    let unsupported = |reason| DatapathError::NoNativeXdp {
        interface: interface.to_owned(),
        reason,
    };
    let mode = if native {
        XdpMode::Driver
    } else {
        XdpMode::Skb
    };
    let id = program.attach_to_if_index(ifindex, mode);
    let id = id.map_err(|error| match find_errno(&error) {
        Some(Errno::EBUSY | Errno::EEXIST) => DatapathError::XdpAlreadyAttached {
            interface: interface.to_owned(),
        },
        // Drivers report missing support with many errnos: EINVAL, ERANGE, ENOSPC, or ENOMEM when
        // they run out of queues. Only a permission error or a missing interface would also fail in
        // generic mode.
        Some(Errno::EPERM | Errno::EACCES | Errno::ENODEV) => failed(format_error_chain(error)),
        _ if native => unsupported(format_error_chain(error)),
        _ => failed(format_error_chain(error)),
    })?;
    let link = program
        .take_link(id)
        .map_err(format_error_chain)
        .map_err(failed)?;
    // aya falls back to netlink if the kernel rejects a link. A netlink attachment cannot be pinned
    // and would end with the agent, so it is dropped, which detaches it.
    let link =
        FdLink::try_from(link).map_err(|_| unsupported("the kernel refuses an XDP link".into()))?;
    link.pin(pin).map_err(format_error_chain).map_err(failed)?;
    Ok(())
}

fn xdp_attach_error(interface: &str, reason: String) -> DatapathError {
    DatapathError::Attach {
        interface: interface.to_owned(),
        program: XDP,
        reason,
    }
}
