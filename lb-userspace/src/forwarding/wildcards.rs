//! Finds the wildcards that keep their clients from the host's listeners. A wildcard yields its port to a program that
//! listens there, but where every user may bind the port, only to a program of root or of a system account.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs, io,
    net::IpAddr,
    ops::RangeInclusive,
};

use lb_linux::net::{Listener, list_listeners};
use lb_model::{DesiredState, Frontend, NodeFacts, Service};

const UNPRIVILEGED_PORT_START: &str = "/proc/sys/net/ipv4/ip_unprivileged_port_start";
/// The user IDs of root and system accounts, and those of systemd's `DynamicUser=`.
const SYSTEM_ACCOUNTS: [RangeInclusive<u32>; 2] = [0..=999, 61_184..=65_519];

/// Returns the frontends of wildcards at which no listener may take the clients.
pub(super) fn list_guarded_frontends(
    desired: &DesiredState,
    facts: &NodeFacts,
) -> BTreeSet<Frontend> {
    let addresses = &facts.node_port_addresses | &facts.node_port_loopback_addresses;
    // Without the modules of sock_diag, the owners of the sockets are unknown, and a running proxy must keep its port.
    compare_with_listeners(desired, &addresses)
        .inspect_err(|error| tracing::debug!("listing the host's listeners: {error}"))
        .unwrap_or_default()
}

fn compare_with_listeners(
    desired: &DesiredState,
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<BTreeSet<Frontend>> {
    let (mut guarded, mut listeners_by_protocol) = (BTreeSet::new(), BTreeMap::new());
    let wildcards = Vec::from_iter(
        desired
            .services
            .values()
            .flat_map(list_wildcards_without_own_server),
    );
    if wildcards.is_empty() {
        return Ok(guarded);
    }
    let first_open_port = fs::read_to_string(UNPRIVILEGED_PORT_START)?;
    let first_open_port: u16 = first_open_port.trim().parse().map_err(io::Error::other)?;
    for wildcard in wildcards
        .iter()
        .filter(|wildcard| wildcard.addr.port() >= first_open_port)
    {
        let listeners = match listeners_by_protocol.entry(wildcard.protocol) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(list_listeners(wildcard.protocol)?),
        };
        let addresses = addresses
            .iter()
            .filter(|ip| ip.is_ipv4() == wildcard.addr.is_ipv4());
        let frontends = addresses.map(|ip| wildcard.ports().to_frontend_at(*ip));
        guarded.extend(frontends.filter(|frontend| !has_system_listener(frontend, listeners)));
    }
    Ok(guarded)
}

/// Leaves out port ranges, and a wildcard whose own server on localhost has its port and may listen on all addresses.
fn list_wildcards_without_own_server(service: &Service) -> impl Iterator<Item = Frontend> {
    service.list_wildcards().filter(|wildcard| {
        let mut servers = service.endpoints.keys();
        !wildcard.is_range()
            && !servers.any(|server| {
                server.ip().is_loopback() && [0, wildcard.addr.port()].contains(&server.port())
            })
    })
}

/// Returns whether some socket listens on the address and port of `frontend`, and every such socket belongs to a
/// system account.
fn has_system_listener(frontend: &Frontend, listeners: &[Listener]) -> bool {
    let mut listeners = listeners
        .iter()
        .filter(|listener| listener.receives(frontend.addr))
        .peekable();
    listeners.peek().is_some()
        && listeners.all(|listener| {
            SYSTEM_ACCOUNTS
                .iter()
                .any(|ids| ids.contains(&listener.uid))
        })
}
