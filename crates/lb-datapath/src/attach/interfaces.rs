//! Attaches the BPF programs to interfaces. The links are pinned, so that they outlive the agent.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use aya::programs::{Xdp, XdpMode, links::FdLink, xdp::XdpLink};
use lb_model::{InterfaceAttachment, format_error_chain};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use super::{
    dispatcher::DispatcherPins,
    pins::{
        API_SERVER_INDEX_PREFIX, device_is_gone, find_errno, has_prefix_before_ifindex,
        open_pinned_link, parse_interface_pin,
    },
    tc::{AttachRole, Direction},
    unpin,
};
use crate::{
    Datapath, Links,
    error::{DatapathError, Result},
    kernel::{
        drivers::{DriverWithResetOnXdpAttach, read_driver_name},
        syscall,
    },
    load::{TC_EGRESS_L3, TC_INGRESS_L3, XDP, load_error},
    options::Options,
    pin_dir::{LINKS_DIR, list_pins},
};

/// The part before `@IFINDEX` in the pin name of a native XDP link.
pub(crate) const NATIVE_XDP_LINK: &str = "xdp-native";
/// The part before `@IFINDEX` in the pin name of a generic XDP link, which 0.6.0 may have left.
const GENERIC_XDP_LINK: &str = "xdp-generic";

/// The first hook for incoming packets, as the operator requests it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum AttachMode {
    /// Use native XDP on known cards with 10 Gbit/s or more, unless Calico runs; otherwise use TC
    /// alone.
    #[default]
    Auto,
    /// Run XDP in each network card's driver, and fail if a driver does not support it. Tunnels
    /// still use TC alone.
    Native,
    /// Attach no XDP program. Works on any interface.
    #[value(alias = "generic")]
    #[serde(alias = "generic")]
    Tc,
}

impl Options {
    /// Returns whether Naru's TC ingress program on the interface is pinned in the pin directory, by this
    /// agent or an earlier one.
    pub fn has_pinned_tc_ingress_on_interface(&self, ifindex: u32) -> bool {
        AttachRole::Interface
            .hook(ifindex, Direction::Ingress)
            .is_pinned(self)
    }

    /// Returns whether the BPF links in the pin directory were pinned by an agent with a different
    /// [`Self::serves_api_server`] setting. A node can run two agents: one for its Services, and one
    /// only for the Kubernetes API server's address. If one took over the links of the other, it would
    /// remove the other's services.
    pub fn pins_mismatch_api_server_mode(&self) -> Result<bool> {
        let names = list_pins(&self.pin_dir.join(LINKS_DIR))?;
        let pins = names.iter().map(Path::new);
        Ok(pins
            .filter(|pin| parse_interface_pin(pin).is_some())
            .any(|pin| {
                has_prefix_before_ifindex(pin, API_SERVER_INDEX_PREFIX) != self.serves_api_server
            }))
    }
}

impl Datapath {
    /// Returns whether this datapath serves the address of a Kubernetes API server, see
    /// [`Options::serves_api_server`].
    pub fn serves_api_server(&self) -> bool {
        self.options.serves_api_server
    }

    /// Fails while [`Self::attach`] with this `mode` would wait for the verifier.
    pub(crate) fn prepare_attachment(&mut self, mode: Option<AttachMode>) -> Result<()> {
        self.request_programs(match mode {
            None => &[TC_INGRESS_L3, TC_EGRESS_L3],
            Some(AttachMode::Tc) => &[],
            Some(AttachMode::Auto | AttachMode::Native) => &[XDP],
        })
    }

    /// Attaches the programs to an interface, or replaces those of a previous agent without losing
    /// a packet. The program for replies is attached first. `mode` is `None` for a layer 3
    /// interface, which gets no XDP program. [`AttachMode::Auto`] tries native XDP on any driver.
    ///
    /// It is public for tests and benchmarks. The agent attaches only through [`crate::HostWriter`].
    pub fn attach(
        &mut self,
        interface: &str,
        ifindex: u32,
        mode: Option<AttachMode>,
    ) -> Result<InterfaceAttachment> {
        // Trying native XDP at a restart could reset the link under the inherited connections.
        let keeps_tc = self
            .links
            .interfaces_inherited_without_native_xdp
            .contains(&ifindex);
        let (is_l3, mode) = match mode {
            Some(AttachMode::Auto) if keeps_tc => (false, AttachMode::Tc),
            mode => (mode.is_none(), mode.unwrap_or(AttachMode::Tc)),
        };
        if mode != AttachMode::Tc {
            // Load the XDP program before replacing anything, so that old and new programs run side
            // by side as briefly as possible.
            self.links.load_program::<Xdp>(XDP)?;
        }
        for direction in Direction::BOTH {
            self.links
                .attach_tc_program(AttachRole::Interface.hook(ifindex, direction))?;
        }
        // From now on TC egress tracks the host's new connections; adopt the existing ones.
        self.import_existing_host_connections(&self.services.current_map_contents_without_slots())?;
        // TC ingress now does everything that XDP does, so XDP can go without a gap.
        let mode = self.links.attach_xdp(interface, ifindex, mode)?;
        Ok(InterfaceAttachment {
            interface: interface.to_owned(),
            ifindex,
            is_native_xdp: mode == AttachMode::Native,
            tc_mechanism: self.links.tc_mechanism(),
            is_l3,
            is_tc_only: mode == AttachMode::Tc && !is_l3,
        })
    }
}

impl Links {
    /// Returns whether `attachment` should have an XDP program, and its link or dispatcher is gone.
    pub fn has_lost_xdp(&self, attachment: &InterfaceAttachment) -> bool {
        let index = attachment.ifindex;
        let is_linked = || {
            unpin::open_pinned_object(&self.xdp_pin_path(index))
                .and_then(|link| syscall::read_xdp_link_ifindex(link.as_fd()))
                .is_ok_and(|linked_index| linked_index == index)
        };
        attachment.is_native_xdp
            && !(is_linked()
                && self
                    .dispatcher_pins(index)
                    .are_dispatcher_and_array_pinned())
    }

    /// Returns the path at which the XDP dispatcher of an interface with native XDP is pinned.
    pub fn dispatcher_pin_path(&self, ifindex: u32) -> PathBuf {
        self.dispatcher_pins(ifindex).dispatcher
    }

    /// Removes generic XDP from all interfaces. Their TC programs do the same work, so that leaves no gap.
    pub(crate) fn detach_generic_xdp(&self) -> Result<()> {
        for (_, index, pin) in list_device_pins(&self.options.pin_dir)? {
            if pin == self.link_pin_path(GENERIC_XDP_LINK, index) {
                unpin::detach_and_remove(&pin)?;
            }
        }
        Ok(())
    }

    /// Returns the indices of the interfaces that have pinned programs, excluding pod veths and bridge
    /// ports.
    pub fn attached_interfaces(&self) -> Result<BTreeSet<u32>> {
        let pins = list_device_pins(&self.options.pin_dir)?.into_iter();
        let pins = pins.filter(|(role, ..)| *role == AttachRole::Interface);
        Ok(pins.map(|(_, index, _)| index).collect())
    }

    /// Returns whether this agent or an earlier one has attached native XDP to an interface.
    pub fn has_native_xdp(&self, ifindex: u32) -> bool {
        self.xdp_pin_path(ifindex).exists()
    }

    pub(crate) fn list_interfaces_without_native_xdp(&self) -> Result<BTreeSet<u32>> {
        let mut interfaces = self.attached_interfaces()?;
        interfaces.retain(|index| !self.has_native_xdp(*index));
        Ok(interfaces)
    }

    /// Returns the pin path of an interface's link. The path contains the ifindex, because an
    /// interface name can be reassigned to another device.
    pub(super) fn link_pin_path(&self, kind: &str, ifindex: impl Display) -> PathBuf {
        self.options
            .pin_dir
            .join(LINKS_DIR)
            .join(format!("{kind}@{ifindex}"))
    }

    /// Attaches the XDP program that `mode` asks for, and removes any other. Returns the resulting
    /// mode, which is never [`AttachMode::Auto`].
    fn attach_xdp(
        &mut self,
        interface: &str,
        ifindex: u32,
        mode: AttachMode,
    ) -> Result<AttachMode> {
        let native_pin = self.xdp_pin_path(ifindex);
        if matches!(mode, AttachMode::Auto | AttachMode::Native) {
            let attached = self.attach_native_xdp(interface, ifindex);
            if !native_pin.exists() {
                self.dispatcher_pins(ifindex).remove_pins()?;
            }
            match attached {
                Err(DatapathError::NoNativeXdp { reason, .. }) if mode == AttachMode::Auto => {
                    tracing::info!(
                        "{interface}: its driver has no native XDP ({reason}); using TC alone"
                    );
                }
                Err(DatapathError::XdpAlreadyAttached { .. }) if mode == AttachMode::Auto => {
                    tracing::info!("{interface}: another XDP program is attached; using TC alone");
                }
                attached => return attached.map(|()| AttachMode::Native),
            }
        }
        unpin::detach_and_remove(&native_pin)?;
        self.dispatcher_pins(ifindex).remove_pins()?;
        Ok(AttachMode::Tc)
    }

    /// Installs the XDP program behind the interface's dispatcher. The driver is involved only if it
    /// does not run that dispatcher yet.
    fn attach_native_xdp(&mut self, interface: &str, ifindex: u32) -> Result<()> {
        let (pin, dispatcher_pins) = (self.xdp_pin_path(ifindex), self.dispatcher_pins(ifindex));
        let program = self.load_program::<Xdp>(XDP)?.fd();
        let mut dispatcher =
            dispatcher_pins.install_tail_call_target(program.map_err(load_error(XDP))?)?;
        let driver = DriverWithResetOnXdpAttach::find(&read_driver_name(ifindex));
        let dispatcher_id = dispatcher.info().map_err(load_error(XDP))?.id();
        if read_linked_program_id(interface, &pin)?.is_some_and(|id| id != dispatcher_id) {
            let action = "replacing the driver's XDP program with the dispatcher";
            let driver = driver.filter(|driver| driver.resets_on_program_replacement);
            log_native_xdp_attach(interface, action, driver);
        }
        // The kernel does not call the driver if the link already has this program. The update also
        // reveals a link whose device is gone.
        if update_xdp_link(&mut dispatcher, interface, &pin)? {
            return Ok(());
        }
        log_native_xdp_attach(interface, "attaching the XDP dispatcher", driver);
        create_xdp_link(&mut dispatcher, interface, ifindex, &pin)
    }

    fn xdp_pin_path(&self, ifindex: u32) -> PathBuf {
        self.link_pin_path(NATIVE_XDP_LINK, ifindex)
    }

    fn dispatcher_pins(&self, ifindex: u32) -> DispatcherPins {
        DispatcherPins::for_interface(&self.options.pin_dir, ifindex)
    }
}

/// Detaches the programs that are pinned below `pin_dir` from each device that `may_keep` rejects for its role and index,
/// including devices that no longer exist.
pub(crate) fn detach_devices_except(
    pin_dir: &Path,
    may_keep: impl Fn(AttachRole, u32) -> bool,
) -> Result<()> {
    let mut pins = list_device_pins(pin_dir)?;
    pins.retain(|(role, index, _)| !may_keep(*role, *index));
    for (_, index, pin) in pins {
        unpin::detach_and_remove(&pin)?;
        if parse_interface_pin(&pin).is_some_and(|(kind, _)| kind == NATIVE_XDP_LINK) {
            DispatcherPins::for_interface(pin_dir, index).remove_pins()?;
        }
    }
    Ok(())
}

/// Lists the role and the index of the device, and the path, of each link below `pin_dir` that belongs to a device.
fn list_device_pins(pin_dir: &Path) -> Result<Vec<(AttachRole, u32, PathBuf)>> {
    let dir = pin_dir.join(LINKS_DIR);
    let paths = list_pins(&dir)?.into_iter().map(|name| dir.join(name));
    Ok(paths
        .filter_map(|path| {
            Some((
                AttachRole::of_pin(&path),
                parse_interface_pin(&path)?.1,
                path,
            ))
        })
        .collect())
}

/// Logs that a driver is about to get an XDP program, with a warning if it will reset the link.
fn log_native_xdp_attach(
    interface: &str,
    action: &str,
    driver: Option<DriverWithResetOnXdpAttach>,
) {
    match driver {
        Some(DriverWithResetOnXdpAttach { name, .. }) => tracing::warn!(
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

fn create_xdp_link(program: &mut Xdp, interface: &str, ifindex: u32, pin: &Path) -> Result<()> {
    let failed = |reason| xdp_attach_error(interface, reason);
    let unsupported = |reason| DatapathError::NoNativeXdp {
        interface: interface.to_owned(),
        reason,
    };
    let id = program.attach(ifindex, XdpMode::Driver);
    let id = id.map_err(|error| match find_errno(&error) {
        Some(Errno::EBUSY | Errno::EEXIST) => DatapathError::XdpAlreadyAttached {
            interface: interface.to_owned(),
        },
        // Drivers report missing support with many errnos: EINVAL, ERANGE, ENOSPC, or ENOMEM when
        // they run out of queues. Only a permission error or a missing interface is no reason to
        // fall back to TC.
        Some(Errno::EPERM | Errno::EACCES | Errno::ENODEV) => failed(format_error_chain(error)),
        _ => unsupported(format_error_chain(error)),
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
