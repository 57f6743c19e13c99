//! Takes over the programs that earlier releases have attached.

use crate::{
    Links,
    attach::{
        tc::{AttachRole, Direction},
        unpin,
    },
    error::{DatapathError, Result},
};

/// Name of a cgroup egress program of earlier releases, whose link an upgrade must remove.
const OBSOLETE_PROGRAM: &str = "naru_guard";

impl Links {
    /// Replaces the previous agent's ingress programs on `interfaces`, and returns the failures.
    ///
    /// Call it before [`crate::Datapath::attach`] replaces any egress program. The first releases do not flag
    /// the packets that they forward, so TC egress would take them for the host's own, and give them
    /// another source port.
    pub fn replace_inherited_ingress_programs(&mut self, interfaces: &[u32]) -> Vec<DatapathError> {
        let mut failures = Vec::new();
        for &ifindex in interfaces {
            let hook = AttachRole::Interface.hook(ifindex, Direction::Ingress);
            if hook.is_pinned(&self.options) {
                failures.extend(self.attach_tc_program(hook).err());
            }
        }
        failures
    }

    pub(crate) fn detach_obsolete_socket_program(&self) -> Result<()> {
        unpin::detach_and_remove(&self.cgroup_link_pin_path(OBSOLETE_PROGRAM))
    }
}
