//! IPv6 multicast memberships of one interface. A membership makes the network card accept the
//! group's frames, and MLD (RFC 3810) reports it to the switches.

use std::{collections::BTreeSet, io, net::Ipv6Addr};

use socket2::{Domain, Socket, Type};

/// The maximum number of memberships per socket. The kernel charges them to `net.core.optmem_max`,
/// which is 20 KiB on older kernels.
const MAX_GROUPS_PER_SOCKET: usize = 128;

/// The multicast groups that an interface has joined. Dropping this value leaves them.
pub(super) struct MulticastGroups {
    ifindex: u32,
    /// Sockets that exist only to hold memberships, each with its groups.
    sockets: Vec<(Socket, BTreeSet<Ipv6Addr>)>,
}

impl MulticastGroups {
    /// Creates an empty set of memberships for the interface with this index.
    pub(super) fn new(index: u32) -> Self {
        let members = Vec::new();
        Self {
            ifindex: index,
            sockets: members,
        }
    }

    /// Joins and leaves groups so that the interface is in exactly the `desired` groups. New
    /// sockets are created in the calling thread's network namespace.
    ///
    /// # Errors
    ///
    /// Fails if a group cannot be joined, because IPv6 is disabled on the interface or the interface is gone.
    pub(super) fn set_memberships(&mut self, desired: &BTreeSet<Ipv6Addr>) -> io::Result<()> {
        let mut missing = desired.clone();
        for (socket, groups) in &mut self.sockets {
            groups.retain(|group| {
                let stays = missing.remove(group);
                // Failing to leave is harmless: the membership may have disappeared with its
                // interface.
                if !stays && let Err(error) = socket.leave_multicast_v6(group, self.ifindex) {
                    tracing::debug!(%group, %error, "leaving a multicast group");
                }
                stays
            });
        }
        self.sockets.retain(|(_, groups)| !groups.is_empty());
        missing.into_iter().try_for_each(|group| self.join(group))
    }

    fn join(&mut self, group: Ipv6Addr) -> io::Result<()> {
        let has_capacity = |(_, groups): &(_, BTreeSet<_>)| groups.len() < MAX_GROUPS_PER_SOCKET;
        let position = match self.sockets.iter().position(has_capacity) {
            Some(position) => position,
            None => {
                let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
                self.sockets.push((socket, BTreeSet::new()));
                self.sockets.len() - 1
            }
        };
        let (socket, groups) = &mut self.sockets[position];
        socket.join_multicast_v6(&group, self.ifindex)?;
        groups.insert(group);
        Ok(())
    }
}
