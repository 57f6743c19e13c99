//! Attaches the cgroup programs that load-balance the node's own sockets. Their links are pinned
//! like those on interfaces.

use std::{
    fs::{self, File},
    net::SocketAddr,
    os::fd::AsFd,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use aya::programs::{Program, links::FdLink};
use aya_obj::generated::bpf_attach_type::{self, *};
use lb_model::format_error_chain;
use nix::fcntl::{Flock, FlockArg};

use super::{cgroup, pins::open_pinned_link, unpin};
use crate::{
    Datapath, Links,
    error::{DatapathError, Result},
    kernel::syscall::{create_cgroup_link, pin_object},
    pin_dir::LINKS_DIR,
};

/// The cgroup programs for socket-level load balancing and their hooks, in attach order. The programs that
/// translate a destination come last, because the others have no effect until a destination has been
/// translated.
pub(crate) const SOCKET_PROGRAMS: [(&str, bpf_attach_type); 9] = [
    ("naru_sock_ops", BPF_CGROUP_SOCK_OPS),
    ("naru_getpeername4", BPF_CGROUP_INET4_GETPEERNAME),
    ("naru_getpeername6", BPF_CGROUP_INET6_GETPEERNAME),
    ("naru_recvmsg4", BPF_CGROUP_UDP4_RECVMSG),
    ("naru_recvmsg6", BPF_CGROUP_UDP6_RECVMSG),
    ("naru_sendmsg4", BPF_CGROUP_UDP4_SENDMSG),
    ("naru_sendmsg6", BPF_CGROUP_UDP6_SENDMSG),
    (CONNECT4, BPF_CGROUP_INET4_CONNECT),
    ("naru_connect6", BPF_CGROUP_INET6_CONNECT),
];

/// Name of the IPv4 `connect` program. Another Naru agent on the same cgroup is detected by this
/// name.
const CONNECT4: &str = "naru_connect4";

impl Datapath {
    /// Attaches the socket programs to a cgroup (version 2), replacing those of a previous agent.
    ///
    /// During a replacement, the old and the new programs both run for a moment. No address is
    /// translated twice, because the first translation yields a backend address, which is not a
    /// frontend. However, a UDP socket that is translated in that moment sees the backend's address as
    /// its peer.
    pub(crate) fn attach_socket_programs(&mut self, path: &Path) -> Result<()> {
        let cgroup = File::open(path).map_err(DatapathError::from_io_error(path))?;
        let _lock = lock_cgroup(path);
        self.check_no_conflicting_agent_on_cgroup(path, &cgroup)?;
        for (name, hook) in SOCKET_PROGRAMS {
            self.links
                .replace_pinned_cgroup_link(path, &cgroup, name, hook)?;
        }
        Ok(())
    }

    /// Fails if another agent translates one of this agent's frontends on the cgroup, because the
    /// program attached first would decide for both. Agents with different frontends can share a
    /// cgroup, and an agent that is already attached only logs a warning.
    fn check_no_conflicting_agent_on_cgroup(&self, path: &Path, cgroup: &File) -> Result<()> {
        let mut ids = unpin::query_connect4_program_ids(cgroup, false)
            .map_err(DatapathError::from_io_error(path))?;
        let attached = ids.len();
        for name in [CONNECT4, &format!("{CONNECT4}-new")] {
            let link = open_pinned_link(&self.links.cgroup_link_pin_path(name))
                .ok()
                .flatten();
            let own = link.and_then(|link| FdLink::from(link).info().ok());
            ids.retain(|id| own.as_ref().is_none_or(|own| own.program_id() != *id));
        }
        for other in cgroup::find_programs_by_id(&ids) {
            if other.name_as_str() != Some(CONNECT4) {
                continue;
            }
            let mut frontends = cgroup::frontends_served_by_socket_program(&other).into_iter();
            let shared = frontends.find(|frontend| {
                self.services
                    .mirrored_maps
                    .socket_frontends
                    .entries
                    .contains_key(frontend)
            });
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
}

impl Links {
    /// Attaches a program with a new pinned link, and detaches the previous agent's link for the same program.
    fn replace_pinned_cgroup_link(
        &mut self,
        path: &Path,
        cgroup: &File,
        program: &'static str,
        hook: bpf_attach_type,
    ) -> Result<()> {
        let failed = |reason| DatapathError::Cgroup {
            path: path.to_owned(),
            program,
            reason,
        };
        let loaded: &mut Program = self.load_program(program)?;
        let fd = loaded.fd().map_err(format_error_chain).map_err(failed)?;
        let link = create_cgroup_link(fd.as_fd(), cgroup.as_fd(), hook)
            .map_err(format_error_chain)
            .map_err(failed)?;
        let pin = self.cgroup_link_pin_path(program);
        // A BPF file system does not allow dots in names.
        let temporary_pin = self.cgroup_link_pin_path(&format!("{program}-new"));
        unpin::detach_and_remove(&temporary_pin)?;
        pin_object(link.as_fd(), &temporary_pin)
            .map_err(format_error_chain)
            .map_err(failed)?;
        unpin::detach_and_remove(&pin)?;
        fs::rename(&temporary_pin, &pin).map_err(DatapathError::from_io_error(&pin))
    }

    pub(crate) fn cgroup_link_pin_path(&self, name: &str) -> PathBuf {
        self.options.pin_dir.join(LINKS_DIR).join(name)
    }
}

/// Detaches the socket programs that are pinned below `pin_dir`.
pub(crate) fn detach_socket_programs(pin_dir: &Path) -> Result<()> {
    let mut names = SOCKET_PROGRAMS.iter().rev();
    names.try_for_each(|(name, _)| unpin::detach_and_remove(&pin_dir.join(LINKS_DIR).join(name)))
}

/// Locks the cgroup directory to serialize agents that attach to it at the same time. Any user can
/// hold this lock, so the agent proceeds without it after five seconds.
fn lock_cgroup(path: &Path) -> Option<Flock<File>> {
    for _ in 0..100 {
        match Flock::lock(File::open(path).ok()?, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Some(lock),
            Err(_) => sleep(Duration::from_millis(50)),
        }
    }
    None
}
