//! The node's own sockets: the programs on a cgroup, whose links are pinned like those of
//! interfaces, and the frontends that they know.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use aya::programs::{
    CgroupAttachMode, CgroupSkb, CgroupSkbAttachType, CgroupSockAddr, ProgramError,
    links::{FdLink, LinkError},
};
use lb_model::causes;
use nix::fcntl::{Flock, FlockArg};

use super::{
    Datapath, DatapathError, Result, cgroup,
    load::{LINKS, program, refused},
    pins::pinned,
    unpin,
};

/// What answers a call comes first: where nothing was translated it does nothing.
const PROGRAMS: [&str; 8] = [
    "naru_getpeername4",
    "naru_getpeername6",
    "naru_recvmsg4",
    "naru_recvmsg6",
    "naru_sendmsg4",
    "naru_sendmsg6",
    CONNECT4,
    "naru_connect6",
];

/// The program by which another agent is recognized.
const CONNECT4: &str = "naru_connect4";

/// What keeps those out that source ranges do not name.
const GUARD: &str = "naru_guard";

impl Datapath {
    /// Attaches the socket programs to a cgroup (version 2), in the place of those of an
    /// earlier agent; without one takes such away.
    ///
    /// For a moment old and new both run: what one has translated is no frontend to the
    /// other.
    pub fn attach_sockets(&mut self, cgroup: Option<&Path>) -> Result<()> {
        let Some(path) = cgroup else {
            let mut all = PROGRAMS.iter().chain([&GUARD]);
            return all.try_for_each(|name| unpin::link(&self.socket_pin(name)));
        };
        let cgroup = File::open(path).map_err(DatapathError::file(path))?;
        let _lock = lock_cgroup(path);
        self.check_other_agents(path, &cgroup)?;
        for name in PROGRAMS {
            let socket: &mut CgroupSockAddr = program(&mut self.ebpf, name)?;
            if socket.fd().is_err() {
                socket.load().map_err(refused(name))?;
            }
            // Links always go beside others; the kernel refuses to be told so.
            let id = socket.attach(&cgroup, CgroupAttachMode::Single);
            let link = id.and_then(|id| socket.take_link(id));
            self.replace_link(path, name, link)?;
        }
        self.cgroup = Some(path.to_owned());
        self.guard_sockets(true)
    }

    /// Refuses a cgroup on which another agent translates one of this agent's frontends: the
    /// program that was attached first would decide for both. Agents with different frontends can
    /// share a cgroup, and an agent that is attached already stays.
    fn check_other_agents(&self, path: &Path, cgroup: &File) -> Result<()> {
        let mut ids = unpin::query_connect4(cgroup, false).map_err(DatapathError::file(path))?;
        let attached = ids.len();
        for name in [CONNECT4, &format!("{CONNECT4}-new")] {
            let link = pinned(&self.socket_pin(name)).ok().flatten();
            let own = link.and_then(|link| FdLink::from(link).info().ok());
            ids.retain(|id| own.as_ref().is_none_or(|own| own.program_id() != *id));
        }
        for other in cgroup::describe(&ids) {
            if other.name_as_str() != Some(CONNECT4) {
                continue;
            }
            let mut frontends = cgroup::translated_frontends(&other).into_iter();
            let shared = frontends.find(|frontend| self.maps.internal.live.contains_key(frontend));
            match shared {
                Some(frontend) if ids.len() == attached => {
                    return Err(DatapathError::SharedCgroup {
                        path: path.to_owned(),
                        frontend: SocketAddr::new(frontend.addr.to_ip(), frontend.port.get()),
                    });
                }
                _ => tracing::warn!(
                    "another naru agent also serves the cgroup {}, and only one of them translates \
                     an address that both serve; give each node a cgroup of its own with --cgroup",
                    path.display()
                ),
            }
        }
        Ok(())
    }

    /// Pins a link in the place of the one of an earlier agent.
    fn replace_link<L>(
        &self,
        cgroup: &Path,
        program: &'static str,
        link: std::result::Result<L, ProgramError>,
    ) -> Result<()>
    where
        FdLink: TryFrom<L, Error = LinkError>,
    {
        let failed = |reason| DatapathError::Cgroup {
            path: cgroup.to_owned(),
            program,
            reason,
        };
        let link = link.map_err(causes).map_err(failed)?;
        let link = FdLink::try_from(link).map_err(causes).map_err(failed)?;
        let pin = self.socket_pin(program);
        // A BPF file system takes no dots in names.
        let fresh = self.socket_pin(&format!("{program}-new"));
        unpin::link(&fresh)?;
        link.pin(&fresh).map_err(causes).map_err(failed)?;
        unpin::link(&pin)?;
        fs::rename(&fresh, &pin).map_err(DatapathError::file(&pin))
    }

    /// Has the sockets' packets looked at while some service has source ranges: it costs each of them a
    /// little. With `anew` also where an earlier agent has seen to it.
    pub(super) fn guard_sockets(&mut self, anew: bool) -> Result<()> {
        let Some(path) = self.cgroup.clone() else {
            return Ok(());
        };
        let pin = self.socket_pin(GUARD);
        match (self.live.sources.is_empty(), pin.exists() && !anew) {
            (true, _) => return unpin::link(&pin),
            (false, true) => return Ok(()),
            (false, false) => {}
        }
        let cgroup = File::open(&path).map_err(DatapathError::file(&path))?;
        let guard: &mut CgroupSkb = program(&mut self.ebpf, GUARD)?;
        if guard.fd().is_err() {
            guard.load().map_err(refused(GUARD))?;
        }
        let (egress, mode) = (CgroupSkbAttachType::Egress, CgroupAttachMode::Single);
        let id = guard.attach(&cgroup, egress, mode);
        let link = id.and_then(|id| guard.take_link(id));
        self.replace_link(&path, GUARD, link)
    }

    fn socket_pin(&self, name: &str) -> PathBuf {
        self.options.pin_dir.join(LINKS).join(name)
    }
}

/// Serializes agents that attach to one cgroup at the same time. Any user can hold this lock, so
/// the agent goes on without it after five seconds.
fn lock_cgroup(path: &Path) -> Option<Flock<File>> {
    for _ in 0..100 {
        match Flock::lock(File::open(path).ok()?, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Some(lock),
            Err(_) => sleep(Duration::from_millis(50)),
        }
    }
    None
}
