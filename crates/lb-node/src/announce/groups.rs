//! Multicast groups on one interface: while it is a member, the network card takes in
//! what is sent to them, and MLD (RFC 3810) tells the switches.

use std::{collections::BTreeSet, io, net::Ipv6Addr};

use socket2::{Domain, Socket, Type};

/// Memberships by one socket at most: the kernel charges them to the socket's memory,
/// `net.core.optmem_max`, which is 20 KiB on older ones.
const PER_SOCKET: usize = 128;

/// The groups that an interface is in, for as long as this lives.
pub(super) struct Groups {
    index: u32,
    /// Sockets that are nothing but members.
    members: Vec<(Socket, BTreeSet<Ipv6Addr>)>,
}

impl Groups {
    /// None yet, on the interface of this index.
    pub(super) fn new(index: u32) -> Self {
        let members = Vec::new();
        Self { index, members }
    }

    /// Joins and leaves, so that the interface is in these groups. The socket is made in
    /// the network namespace of the calling thread.
    ///
    /// # Errors
    /// Where one cannot be joined: IPv6 is off on the interface, or it is gone.
    pub(super) fn follow(&mut self, wanted: &BTreeSet<Ipv6Addr>) -> io::Result<()> {
        let mut missing = wanted.clone();
        for (socket, groups) in &mut self.members {
            groups.retain(|group| {
                let stays = missing.remove(group);
                // A membership that is gone already, as with its interface, needs no leaving.
                if !stays && let Err(error) = socket.leave_multicast_v6(group, self.index) {
                    tracing::debug!(%group, %error, "leaving a multicast group");
                }
                stays
            });
        }
        self.members.retain(|(_, groups)| !groups.is_empty());
        missing.into_iter().try_for_each(|group| self.join(group))
    }

    fn join(&mut self, group: Ipv6Addr) -> io::Result<()> {
        let has_room = |(_, groups): &(_, BTreeSet<_>)| groups.len() < PER_SOCKET;
        let at = match self.members.iter().position(has_room) {
            Some(at) => at,
            None => {
                let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
                self.members.push((socket, BTreeSet::new()));
                self.members.len() - 1
            }
        };
        let (socket, groups) = &mut self.members[at];
        socket.join_multicast_v6(&group, self.index)?;
        groups.insert(group);
        Ok(())
    }
}
