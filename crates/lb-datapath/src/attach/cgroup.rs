//! Locates the cgroup2 hierarchy and inspects the BPF programs that other software has attached to
//! it.

use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use aya::{
    maps::{HashMap, Map, MapData, MapInfo},
    programs::{ProgramInfo, loaded_programs},
};
use lb_common::Frontend;
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use super::{pins::read_pinned_program_id, unpin};
use crate::{
    ServiceMaps,
    maps::{spec::MapSpec, table},
    pin_dir::LINKS_DIR,
};

/// The suffix that is appended to the pin directory of a node's main agent to get that of the second
/// agent, which serves only the Kubernetes API server's address.
pub const API_SERVER_PIN_DIR_SUFFIX: &str = "-api-server";

impl ServiceMaps {
    /// Returns the service addresses and ports that the cgroup programs load-balance for the sockets of
    /// this node.
    pub fn socket_frontends(&self) -> impl Iterator<Item = SocketAddr> {
        let frontends = self.mirrored_maps.socket_frontends.entries.keys();
        frontends.map(|frontend| SocketAddr::new(frontend.addr.to_ip(), frontend.port.get()))
    }
}

/// Resolves `path` to a cgroup2 directory. On a hybrid host `/sys/fs/cgroup` is a tmpfs with
/// cgroup2 mounted directly below it, usually at `unified`. Any other path is returned unchanged.
pub fn find_cgroup2(path: &Path) -> PathBuf {
    let is_cgroup2 =
        |dir: &Path| statfs(dir).is_ok_and(|stat| stat.filesystem_type() == CGROUP2_SUPER_MAGIC);
    if is_cgroup2(path) {
        return path.to_owned();
    }
    let children = fs::read_dir(path).into_iter().flatten().flatten();
    let mounts = children.map(|entry| entry.path());
    let found = mounts.filter(|child| is_cgroup2(child)).min();
    found.unwrap_or_else(|| path.to_owned())
}

/// Returns whether other software has a `connect4` BPF program that applies to `cgroup`. Programs of
/// the agent that uses `pin_dir` do not count, nor do those of the second agent on this node, which
/// serves the Kubernetes API server's address.
pub fn has_third_party_connect_programs(cgroup: &Path, pin_dir: &Path) -> io::Result<bool> {
    let mut ids = unpin::query_connect4_program_ids(&File::open(cgroup)?, true)?;
    let mut api_server_pin_dir = pin_dir.components().as_path().as_os_str().to_owned();
    api_server_pin_dir.push(API_SERVER_PIN_DIR_SUFFIX);
    let dirs = [pin_dir, Path::new(&api_server_pin_dir)].map(|dir| dir.join(LINKS_DIR));
    // A directory is missing before the first start. The names of links on interfaces contain `@`.
    for pin in dirs.iter().flat_map(fs::read_dir).flatten().flatten() {
        if !pin.file_name().to_string_lossy().contains('@') {
            let own_id = read_pinned_program_id(&pin.path());
            ids.retain(|&id| Some(id) != own_id);
        }
    }
    Ok(!ids.is_empty())
}

/// Looks up loaded BPF programs by id. Returns nothing without `CAP_SYS_ADMIN`.
pub(super) fn find_programs_by_id(ids: &[u32]) -> Vec<ProgramInfo> {
    if ids.is_empty() {
        return Vec::new();
    }
    // A program that is unloaded during the walk yields an error.
    let programs = loaded_programs().flatten();
    programs
        .filter(|program| ids.contains(&program.id()))
        .collect()
}

/// Returns the frontends that a socket program of another Naru agent translates.
///
/// aya gives maps no names if it misreads the kernel's version. The result then has all frontends of that agent,
/// because its other maps of frontends have the same layout.
pub(super) fn frontends_served_by_socket_program(program: &ProgramInfo) -> Vec<Frontend> {
    let ids = program.map_ids().ok().flatten().into_iter().flatten();
    // The kernel shortens names. A map that has outlived several upgrades may be named after its pin.
    let MapSpec { name, pin_name, .. } = table::SOCKET_FRONTENDS;
    let may_match =
        |found: &str| found.is_empty() || found == pin_name || name.get(..15) == Some(found);
    let ids = ids.filter(|id| {
        MapInfo::from_id(*id).is_ok_and(|map| map.name_as_str().is_some_and(may_match))
    });
    // The conversion checks the type of the map, and the sizes of its key and value.
    let maps = ids.filter_map(|id| {
        let map = MapData::from_id(id).and_then(Map::from_map_data);
        map.and_then(HashMap::<_, Frontend, u32>::try_from).ok()
    });
    maps.flat_map(|map| Vec::from_iter(map.keys().flatten()))
        .collect()
}
