//! The tether: a mechanism that makes the BPF programs stop serving when the node leaves its cluster.
//!
//! `kubeadm reset` and `k3s-uninstall.sh` kill the agent as a crash would, so its programs stay
//! attached. Both also unmount everything in the kubelet's directory. The tether is an empty network
//! namespace that only a mount in that directory keeps alive. Its loopback device is the one entry of
//! a device map, from which the kernel removes it when the namespace ends.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use aya::{
    Ebpf,
    maps::{ArrayOfMaps, DevMap, Map, MapData, MapError, xdp::XdpMapError},
};
use aya_obj::generated::{bpf_devmap_val, bpf_map_type};
use lb_model::format_error_chain;
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};

use super::{
    detach::detach_and_unpin_all,
    error::{DatapathError, Result, pin_error_converter},
    maps::{dirs::maps_dir, table},
    pin_dir::create_private_dir,
};

/// The directory in which each agent mounts an empty network namespace, called its tether. A reset of
/// the node unmounts everything below the kubelet's directory, including this namespace, and the BPF
/// programs then stop serving.
pub const TETHER_MOUNT_DIR: &str = "/var/lib/kubelet/plugins/naru.dev";
/// The name of the BPF array of maps through which the programs reach the device map `DEVICE_MAP`. They
/// look into that device map to check that the node has not been reset, as by `kubeadm reset`.
const TETHER_OUTER_MAP: &str = table::TETHER.name;
/// The name of the BPF device map, and of its pin, that holds the loopback device of an empty network
/// namespace. The kernel removes that entry when a reset of the node unmounts the namespace.
const DEVICE_MAP: &str = "TETHER_DEVICE";
const LOOPBACK_IFINDEX: u32 = 1;

/// Creates the tether for the agent that uses `pin_dir`, unless it has one. The tether is an empty
/// network namespace that is mounted in `mount_dir`, and the BPF programs stop serving when it is
/// unmounted. The calling thread ends up in that namespace.
pub fn create_netns_for_node_reset_detection(pin_dir: &Path, mount_dir: &Path) -> Result<()> {
    detach_if_node_left_cluster(pin_dir)?;
    let pin = device_map_pin(pin_dir);
    if pin.exists() {
        return Ok(());
    }
    create_private_dir(mount_dir)?;
    let mount_point = mount_dir.join(pin_dir.file_name().unwrap_or_default());
    enter_new_netns_and_bind_mount_it(&mount_point)
        .map_err(DatapathError::from_io_error(&mount_point))?;
    let devices = create_device_map().map_err(|error| DatapathError::Map {
        map: DEVICE_MAP,
        reason: format_error_chain(&error),
    })?;
    create_private_dir(&maps_dir(pin_dir))?;
    devices.pin(&pin).map_err(pin_error_converter(&pin))
}

/// Removes the pinned programs and maps if the empty network namespace that Naru has mounted in the
/// kubelet's directory (the tether) is gone, which means that the node has left its cluster.
pub(super) fn detach_if_node_left_cluster(pin_dir: &Path) -> Result<()> {
    match open_device_map(pin_dir)?.map(|devices| devices.get(0, 0)) {
        None | Some(Ok(_)) => Ok(()),
        Some(Err(MapError::KeyNotFound)) => {
            tracing::info!("removing the programs and maps of the node's previous cluster");
            detach_and_unpin_all(pin_dir).map(drop)
        }
        Some(Err(error)) => Err(DatapathError::from_map_error(DEVICE_MAP)(error)),
    }
}

/// Makes the programs of `ebpf` stop serving once the tether, an empty network namespace that is mounted
/// in the kubelet's directory, is unmounted, as by `kubeadm reset`. Does nothing if there is no such
/// namespace.
pub(super) fn make_programs_stop_on_node_reset(ebpf: &mut Ebpf, pin_dir: &Path) -> Result<()> {
    let Some(devices) = open_device_map(pin_dir)? else {
        return Ok(());
    };
    let what = format!("map {TETHER_OUTER_MAP}");
    let outer = ebpf.map_mut(TETHER_OUTER_MAP);
    ArrayOfMaps::try_from(outer.ok_or(DatapathError::MissingFromObject { what })?)
        .and_then(|mut outer| outer.set(0, &devices, 0))
        .map_err(DatapathError::from_map_error(TETHER_OUTER_MAP))
}

fn device_map_pin(pin_dir: &Path) -> PathBuf {
    maps_dir(pin_dir).join(DEVICE_MAP)
}

fn open_device_map(pin_dir: &Path) -> Result<Option<DevMap<MapData>>> {
    let pin = device_map_pin(pin_dir);
    let open = || Map::DevMap(MapData::from_pin(&pin)?).try_into();
    let devices = pin.exists().then(open).transpose();
    devices.map_err(DatapathError::from_map_error(DEVICE_MAP))
}

/// Creates a device map with the loopback device of this thread's network namespace.
fn create_device_map() -> Result<DevMap<MapData>, XdpMapError> {
    let kind = bpf_map_type::BPF_MAP_TYPE_DEVMAP as u32;
    let value_size = size_of::<bpf_devmap_val>() as u32;
    let definition = aya_obj::Map::new_from_params(kind, 4, value_size, 1, 0);
    let map = MapData::create(definition, DEVICE_MAP, None)?;
    let mut devices = DevMap::try_from(Map::DevMap(map))?;
    devices.set(0, LOOPBACK_IFINDEX, None, 0)?;
    Ok(devices)
}

/// Moves this thread into a new network namespace, and bind-mounts the namespace at `mount_point`,
/// replacing any earlier mount there.
fn enter_new_netns_and_bind_mount_it(mount_point: &Path) -> io::Result<()> {
    match umount2(mount_point, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(errno.into()),
    }
    fs::write(mount_point, "")?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    let (namespace, none) = (Some("/proc/thread-self/ns/net"), None::<&str>);
    Ok(mount(namespace, mount_point, none, MsFlags::MS_BIND, none)?)
}
