//! Lets the programs tell the frames of a VLAN from those of its parent.
//!
//! A card with `rx-vlan-offload` removes the tag before native XDP runs, so the program would take
//! a tagged frame for an untagged one and answer it untagged. The offload is therefore off while
//! native XDP is attached.
//!
//! That includes cards without a VLAN device: a trunk delivers tagged frames anyway, and the device
//! may be in another network namespace. The kfunc that reads a stripped tag would need Linux 6.8, a
//! driver that implements it, and a program bound to one device.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};

use lb_common::{BridgePort, LinkProperty, link_property::LinkPropertyKind};

use crate::{
    Links, ServiceMaps,
    error::{DatapathError, Result},
    kernel::ethtool::InterfaceFeatures,
    load::netns_cookie,
    pin_dir::create_private_dir,
};

/// The kernel's names of the features that strip 802.1Q and 802.1ad tags.
const STRIPPING_FEATURES: [&str; 2] = ["rx-vlan-hw-parse", "rx-vlan-stag-hw-parse"];
/// The subdirectory of the pin directory that records the offload features which Naru has turned off. A
/// BPF file system has no regular files, so each record is an empty directory
/// `FEATURE@IFINDEX@NETNS_COOKIE`. The path is below `v0`, which `naru detach`
/// removes.
const DISABLED_FEATURES_DIR: &str = "v0/vlan-stripping";

impl ServiceMaps {
    /// Tells the programs on each parent interface to pass the frames of these VLANs, because the
    /// programs on the VLAN device, or on a device above it, handle them. Each VLAN is given as the
    /// parent's index and the VLAN ID.
    pub(crate) fn set_attached_vlans(&mut self, vlans: &BTreeSet<(u32, u16)>) -> Result<()> {
        let properties = vlans.iter().map(|&(parent, id)| {
            (
                LinkProperty::attached_vlan(parent, id),
                BridgePort::default(),
            )
        });
        let map = &mut self.mirrored_maps.link_properties;
        map.replace_properties(LinkPropertyKind::AttachedVlan, properties)
    }
}

impl Links {
    /// Turns off the stripping of VLAN tags on an interface, if it is on. Returns false if the
    /// driver keeps stripping them.
    pub(crate) fn disable_vlan_stripping(&self, interface: &str, ifindex: u32) -> Result<bool> {
        let failed = |source| DatapathError::VlanStripping {
            interface: interface.to_owned(),
            state: "off",
            source,
        };
        let Some(features) = InterfaceFeatures::open(ifindex).map_err(failed)? else {
            return Ok(true);
        };
        let mut to_disable = Vec::new();
        for name in STRIPPING_FEATURES {
            let state = features.read_state(name).map_err(failed)?;
            if state.is_on && state.is_changeable {
                let record = format!("{name}@{ifindex}@{}", netns_cookie());
                create_private_dir(
                    &self
                        .options
                        .pin_dir
                        .join(DISABLED_FEATURES_DIR)
                        .join(record),
                )?;
                to_disable.push(name);
            }
        }
        if !to_disable.is_empty() {
            features
                .request_features_on_or_off(&to_disable, false)
                .map_err(failed)?;
        }
        for name in STRIPPING_FEATURES {
            if features.read_state(name).map_err(failed)?.is_on {
                return Ok(false);
            }
        }
        if !to_disable.is_empty() {
            tracing::info!(
                "{interface}: turned rx-vlan-offload off, because native XDP must see VLAN tags"
            );
        }
        Ok(true)
    }
}

/// Turns the features that are recorded below `pin_dir` on again and removes their records, except
/// for the interfaces in `keep`. Records of another network namespace are only removed, because
/// their interface index means another interface here.
pub(crate) fn restore_vlan_stripping(pin_dir: &Path, keep: &BTreeSet<u32>) -> Result<()> {
    let dir = pin_dir.join(DISABLED_FEATURES_DIR);
    let records = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        records => records.map_err(DatapathError::from_io_error(&dir))?,
    };
    let own_netns = netns_cookie();
    let mut to_enable = BTreeMap::<u32, Vec<&str>>::new();
    for record in records {
        let path = record.map_err(DatapathError::from_io_error(&dir))?.path();
        match parse_disabled_offload_dir_name(&path).filter(|(.., netns)| *netns == own_netns) {
            Some((_, ifindex, _)) if keep.contains(&ifindex) => continue,
            Some((feature, ifindex, _)) => to_enable.entry(ifindex).or_default().push(feature),
            None => {}
        }
        fs::remove_dir(&path).map_err(DatapathError::from_io_error(&path))?;
    }
    match fs::remove_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
        result => result.map_err(DatapathError::from_io_error(&dir))?,
    }
    for (ifindex, names) in to_enable {
        let failed = |source| DatapathError::VlanStripping {
            interface: format!("interface {ifindex}"),
            state: "on",
            source,
        };
        if let Some(features) = InterfaceFeatures::open(ifindex).map_err(failed)? {
            features
                .request_features_on_or_off(&names, true)
                .map_err(failed)?;
        }
    }
    Ok(())
}

/// Parses the name `FEATURE@IFINDEX@NETNS_COOKIE` of a directory that records an offload feature which
/// Naru has turned off.
fn parse_disabled_offload_dir_name(path: &Path) -> Option<(&'static str, u32, u64)> {
    let (feature, numbers) = path.file_name()?.to_str()?.split_once('@')?;
    let (ifindex, netns) = numbers.split_once('@')?;
    let feature = STRIPPING_FEATURES
        .into_iter()
        .find(|name| *name == feature)?;
    Some((feature, ifindex.parse().ok()?, netns.parse().ok()?))
}
