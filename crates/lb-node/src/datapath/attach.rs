//! Links: programs on interfaces, pinned so that they outlive the agent.

use std::{collections::BTreeSet, fs, path::PathBuf};

use aya::programs::{XdpMode, links::FdLink, xdp::XdpLink};
use lb_model::causes;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use super::{
    Datapath, DatapathError, Result,
    load::{LINKS, TC_EGRESS, TC_INGRESS, XDP, xdp_program},
    offload::is_of_pod,
    pins::{device_is_gone, errno, pinned},
    tc::TcKind,
    unpin,
};

/// Which kind of XDP the operator asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum AttachMode {
    /// Native if the driver supports it and passes packets as they are on the wire, otherwise
    /// generic.
    #[default]
    Auto,
    /// In the driver of each network card; an error if it does not support XDP. Tunnels use generic XDP.
    Native,
    /// After the driver, in the kernel's receive path: works on any interface, slower.
    Generic,
}

/// How the programs run on an interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The interface's name.
    pub interface: String,
    /// Its index.
    pub ifindex: u32,
    /// Whether XDP runs in the driver (`native`) or in the receive path (`generic`).
    pub native: bool,
    /// How the classifiers are attached.
    pub tc: TcKind,
    /// Whether its packets have no link header (WireGuard, PPP): there is no XDP then.
    #[serde(default)]
    pub ip: bool,
}

impl Attachment {
    /// Which XDP there is: `native`, `generic` or `no`.
    pub fn xdp(&self) -> &'static str {
        match (self.ip, self.native) {
            (true, _) => "no",
            (false, true) => "native",
            (false, false) => "generic",
        }
    }
}

impl Datapath {
    /// Attaches the programs to an interface, or replaces those of an earlier agent
    /// there without losing a packet. The reverse path comes first. `mode` is none where packets have
    /// no link header.
    pub fn attach(
        &mut self,
        interface: &str,
        ifindex: u32,
        mode: Option<AttachMode>,
    ) -> Result<Attachment> {
        if let Some(mode) = mode {
            // Before anything is replaced: an earlier agent's programs and these run side by side for
            // as short as can be.
            xdp_program(&mut self.ebpf, mode != AttachMode::Generic)?;
        }
        let ip = mode.is_none();
        let tc = self.attach_classifiers(interface, ifindex, ip)?;
        // TC egress tracks the stack's connections from here on.
        self.adopt_host_flows(&self.held());
        let native = match mode {
            Some(mode) => self.attach_xdp(interface, ifindex, mode)?,
            None => false,
        };
        Ok(Attachment {
            interface: interface.to_owned(),
            ifindex,
            native,
            tc,
            ip,
        })
    }

    /// Whether all links of an attachment are still pinned.
    pub fn is_attached(&self, attachment: &Attachment) -> bool {
        let index = attachment.ifindex;
        let tc = |name| self.tc_pin(name, index, attachment.tc).exists();
        let xdp = || attachment.ip || self.xdp_pin(index, attachment.native).exists();
        tc(TC_EGRESS) && tc(TC_INGRESS) && xdp()
    }

    /// Takes the programs off every interface whose index is not in `keep`, and removes
    /// the pins of interfaces that are gone. Gives the indices.
    pub fn detach_others(&mut self, keep: &BTreeSet<u32>) -> Result<BTreeSet<u32>> {
        self.detach_where(|kind, index| !is_of_pod(kind) && !keep.contains(&index))
    }

    /// Removes generic XDP from an interface and leaves its TC programs. Returns whether it was attached.
    pub fn detach_generic_xdp(&mut self, ifindex: u32) -> Result<bool> {
        let pin = self.xdp_pin(ifindex, false);
        let was_attached = pin.exists();
        unpin::link(&pin)?;
        Ok(was_attached)
    }

    /// Returns the indices of the interfaces that have pinned programs, pods' veths aside.
    pub fn attached_interfaces(&self) -> Result<BTreeSet<u32>> {
        let pins = self.interface_pins()?.into_iter();
        let pins = pins.filter(|(kind, ..)| !is_of_pod(kind));
        Ok(pins.map(|(_, index, _)| index).collect())
    }

    /// Lists the kind, interface index and path of every link that is pinned for an interface.
    fn interface_pins(&self) -> Result<Vec<(String, u32, PathBuf)>> {
        let dir = self.options.pin_dir.join(LINKS);
        let mut pins = Vec::new();
        for entry in fs::read_dir(&dir).map_err(DatapathError::file(&dir))? {
            let path = entry.map_err(DatapathError::file(&dir))?.path();
            if let Some(name) = path.file_name().and_then(|name| name.to_str())
                && let Some((kind, index)) = name.split_once('@')
                && let Ok(index) = index.parse()
            {
                pins.push((kind.to_owned(), index, path));
            }
        }
        Ok(pins)
    }

    /// Takes programs away by the kind and the interface of their pins; gives the interfaces.
    pub(super) fn detach_where(&self, goes: impl Fn(&str, u32) -> bool) -> Result<BTreeSet<u32>> {
        let mut detached = BTreeSet::new();
        for (kind, index, path) in self.interface_pins()? {
            if goes(&kind, index) {
                unpin::link(&path)?;
                detached.insert(index);
            }
        }
        Ok(detached)
    }

    /// Links are pinned by interface index: a name may be given to another device.
    pub(super) fn pin(&self, kind: &str, ifindex: u32) -> PathBuf {
        self.options
            .pin_dir
            .join(LINKS)
            .join(format!("{kind}@{ifindex}"))
    }

    /// Attaches XDP; true where it runs natively.
    fn attach_xdp(&mut self, interface: &str, ifindex: u32, mode: AttachMode) -> Result<bool> {
        let wanted: &[bool] = match mode {
            AttachMode::Auto => &[true, false],
            AttachMode::Native => &[true],
            AttachMode::Generic => &[false],
        };
        // An earlier agent's link cannot change its kind: go on with it where it will do.
        for native in [true, false] {
            if !wanted.contains(&native) {
                unpin::link(&self.xdp_pin(ifindex, native))?;
            } else if self.take_over_xdp(interface, ifindex, native)? {
                return Ok(native);
            }
        }
        for &native in wanted {
            match self.new_xdp_link(interface, ifindex, native) {
                Err(DatapathError::NoNativeXdp { reason, .. })
                    if mode == AttachMode::Auto && native =>
                {
                    tracing::info!(
                        "{interface}: its driver has no native XDP ({reason}); using generic XDP"
                    );
                }
                attached => return attached.map(|()| native),
            }
        }
        unreachable!("every list of wanted kinds ends in a return")
    }

    fn xdp_pin(&self, ifindex: u32, native: bool) -> PathBuf {
        let kind = if native { "xdp-native" } else { "xdp-generic" };
        self.pin(kind, ifindex)
    }

    /// Puts this program under an earlier agent's link, if there is a live one.
    fn take_over_xdp(&mut self, interface: &str, ifindex: u32, native: bool) -> Result<bool> {
        let pin = self.xdp_pin(ifindex, native);
        let failed = |reason| refused(interface, reason);
        let Some(old) = pinned(&pin).map_err(causes).map_err(failed)? else {
            return Ok(false);
        };
        let link = XdpLink::try_from(FdLink::from(old));
        let link = link.map_err(causes).map_err(failed)?;
        let xdp = xdp_program(&mut self.ebpf, native)?;
        match xdp.attach_to_link(link) {
            Ok(_) => Ok(true),
            Err(error) if device_is_gone(&error) => {
                fs::remove_file(&pin).map_err(DatapathError::file(&pin))?;
                Ok(false)
            }
            Err(error) => Err(failed(causes(error))),
        }
    }

    fn new_xdp_link(&mut self, interface: &str, ifindex: u32, native: bool) -> Result<()> {
        let failed = |reason| refused(interface, reason);
        let unsupported = |reason| DatapathError::NoNativeXdp {
            interface: interface.to_owned(),
            reason,
        };
        let pin = self.xdp_pin(ifindex, native);
        let xdp = xdp_program(&mut self.ebpf, native)?;
        let mode = if native {
            XdpMode::Driver
        } else {
            XdpMode::Skb
        };
        let id = xdp.attach_to_if_index(ifindex, mode);
        let id = id.map_err(|error| match errno(&error) {
            Some(Errno::EBUSY | Errno::EEXIST) => DatapathError::Occupied {
                interface: interface.to_owned(),
            },
            // Drivers have many words for what they cannot do: EINVAL, ERANGE, ENOSPC, ENOMEM where
            // queues run out. Who may not, or whose interface has gone, does no better without them.
            Some(Errno::EPERM | Errno::EACCES | Errno::ENODEV) => failed(causes(error)),
            _ if native => unsupported(causes(error)),
            _ => failed(causes(error)),
        })?;
        let link = xdp.take_link(id).map_err(causes).map_err(failed)?;
        // aya falls back to netlink where links are refused; such an attachment cannot
        // be pinned and would end with the agent. Dropping it detaches.
        let link = FdLink::try_from(link)
            .map_err(|_| unsupported("the kernel refuses an XDP link".into()))?;
        link.pin(&pin).map_err(causes).map_err(failed)?;
        Ok(())
    }
}

fn refused(interface: &str, reason: String) -> DatapathError {
    DatapathError::Attach {
        interface: interface.to_owned(),
        program: XDP,
        reason,
    }
}
