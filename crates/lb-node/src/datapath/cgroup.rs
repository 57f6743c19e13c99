//! Locates the cgroup2 hierarchy and inspects the BPF programs that other software has attached to
//! it.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use aya::{
    maps::{HashMap, Map, MapData, MapInfo},
    programs::{ProgramInfo, loaded_programs},
};
use lb_common::Frontend;
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use super::unpin;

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

/// A cached list of the BPF programs that run when a process in a cgroup calls `connect` on an IPv4
/// socket.
#[derive(Debug)]
pub struct CgroupConnectPrograms {
    cgroup: PathBuf,
    ids: Vec<u32>,
    names: Vec<String>,
}

impl CgroupConnectPrograms {
    /// Creates an empty list for the cgroup2 directory `cgroup`. It is filled on first use.
    pub fn new(cgroup: PathBuf) -> Self {
        Self {
            cgroup,
            ids: Vec::new(),
            names: Vec::new(),
        }
    }

    /// Returns the names of the currently attached programs, which the kernel truncates to 15
    /// bytes. Names are looked up only when the program ids change, because the lookup walks all
    /// programs on the host.
    pub fn program_names(&mut self) -> io::Result<&[String]> {
        let ids = unpin::query_connect4_program_ids(&File::open(&self.cgroup)?, true)?;
        if ids != self.ids {
            let programs = find_programs_by_id(&ids).into_iter();
            let names = programs.filter_map(|program| program.name_as_str().map(str::to_owned));
            self.names = names.collect();
            self.ids = ids;
        }
        Ok(&self.names)
    }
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
pub(super) fn frontends_served_by_socket_program(program: &ProgramInfo) -> Vec<Frontend> {
    let mut ids = program.map_ids().ok().flatten().into_iter().flatten();
    let is_internal =
        |id: &u32| MapInfo::from_id(*id).is_ok_and(|map| map.name_as_str() == Some("INTERNAL"));
    let map = ids.find(is_internal).and_then(|id| {
        let map = MapData::from_id(id).and_then(Map::from_map_data);
        map.and_then(HashMap::<_, Frontend, u32>::try_from).ok()
    });
    map.map_or_else(Vec::new, |map| map.keys().flatten().collect())
}
