//! Clients that a test drives request by request, and access to the network stack of a host.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use ipnet::Ipv4Net;

use crate::{
    Client, Host, Record, Switch,
    kernel::{
        FileId,
        net::{
            host::{Address, UPLINK},
            socket::{Endpoint, SocketAddress},
        },
        with_kernel,
    },
    note,
};

/// An interval that outlasts every test.
const NEVER: Duration = Duration::from_hours(24);

/// A connection or a UDP flow that sends a request only when the test says so.
pub struct ManualClient {
    client: Client,
    socket: FileId,
}

impl ManualClient {
    /// Returns what the client has seen so far.
    pub fn record(&self) -> Record {
        self.client.record()
    }

    /// Sends a request, unless the connection has ended or is still opening.
    pub fn send_request(&self) {
        // The record tells why a request cannot be sent.
        _ = with_kernel(|kernel| kernel.send(self.socket, b"?", None));
    }

    /// Closes the socket, which resets a connection.
    pub fn close(self) {
        with_kernel(|kernel| kernel.close_socket(self.socket));
    }
}

impl Host {
    /// Opens a TCP connection that sends its first request after the handshake.
    pub fn connect_tcp(self, frontend: SocketAddrV4) -> ManualClient {
        with_kernel(|kernel| {
            let socket = kernel.create_socket(Some(self.0), Endpoint::TCP);
            let initial_sequence_number = kernel.rng.u32(..);
            kernel
                .connect_tcp(socket, frontend, initial_sequence_number)
                .unwrap();
            let client = Client::observe(kernel, socket, NEVER);
            ManualClient { client, socket }
        })
    }

    /// Opens a UDP socket, and sends nothing yet.
    pub fn connect_udp(self, frontend: SocketAddrV4) -> ManualClient {
        with_kernel(|kernel| {
            let socket = kernel.create_socket(Some(self.0), Endpoint::UDP);
            let any_port = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
            kernel.bind(socket, SocketAddress::Ip(any_port)).unwrap();
            kernel.connect(socket, SocketAddress::Ip(frontend)).unwrap();
            let client = Client::observe(kernel, socket, NEVER);
            ManualClient { client, socket }
        })
    }

    /// Returns the sources of the open connections to the server on `port`, as that server sees them.
    pub fn list_connection_sources(self, port: u16) -> Vec<SocketAddrV4> {
        with_kernel(|kernel| {
            let connections = kernel.hosts[self.0].connections.keys();
            let accepted = connections.filter(|(local, _)| local.port() == port);
            accepted.map(|(_, remote)| *remote).collect()
        })
    }

    /// Lets a firewall drop the incoming packets from `source` to `port`.
    pub fn set_source_blocked(self, source: Ipv4Addr, port: u16, is_blocked: bool) {
        let action = if is_blocked { "block" } else { "open" };
        note(format!(
            "{}: {action} port {port} for {source}",
            self.name()
        ));
        with_kernel(|kernel| {
            let blocked = &mut kernel.hosts[self.0].blocked_sources;
            match is_blocked {
                true => blocked.insert((source, port)),
                false => blocked.remove(&(source, port)),
            }
        });
    }

    /// Empties the neighbour table of the first card.
    pub fn flush_neighbours(self) {
        with_kernel(|kernel| kernel.flush_neighbours(self.0, UPLINK));
    }

    /// Returns whether `ip` is on one of the host's interfaces.
    pub fn has_address(self, ip: Ipv4Addr) -> bool {
        with_kernel(|kernel| kernel.hosts[self.0].has_address(ip))
    }

    /// Replaces the host's address on the LAN with the one that ends in `number`.
    pub fn renumber(self, number: u8) {
        let [old, new] =
            [self.ip(), Switch::LAN.address(number)].map(|ip| Ipv4Net::new_assert(ip, 24));
        note(format!("{}: {old} becomes {new}", self.name()));
        with_kernel(|kernel| {
            kernel.remove_address(self.0, (UPLINK, old)).unwrap();
            kernel.insert_address(self.0, Address::permanent(UPLINK, new));
        });
    }

    /// Changes the host's name, which its next agent takes as the node name. The host keeps its files.
    pub fn rename(self, name: &str) {
        note(format!("{}: renamed to {name}", self.name()));
        with_kernel(|kernel| name.clone_into(&mut kernel.hosts[self.0].name));
    }

    /// Removes the programs and maps that a stopped agent has left behind.
    pub fn remove_programs(self) {
        note(format!("{}: remove the programs", self.name()));
        with_kernel(|kernel| {
            for card in kernel.hosts[self.0].cards.values_mut() {
                card.tcx_links = Default::default();
            }
        });
        fs::remove_dir_all(self.path("pin")).unwrap();
    }

    /// Removes one of the host's files.
    pub fn remove_file(self, file: &str) {
        fs::remove_file(self.path(file)).unwrap();
        with_kernel(|kernel| kernel.poll_real_files());
    }
}
