//! Closes connected UDP sockets on this node whose backend is no longer valid, so that their
//! applications reconnect.

use lb_node::{datapath::Datapath, net};

/// Destroys the UDP sockets that are connected to a removed backend, or that had no backend
/// although their service now has one. Best effort: failures are only logged.
pub(crate) fn destroy_stale_udp_sockets(datapath: &mut Datapath) {
    let stale = match datapath.take_stale_udp_socket_finder() {
        Ok(Some(stale)) => stale,
        Ok(None) => return,
        Err(error) => return tracing::warn!("sockets whose backend is gone: {error}"),
    };
    tokio::task::spawn_blocking(
        move || match net::destroy_udp_sockets(&stale.find_sockets()) {
            Ok(0) => {}
            Ok(count) => {
                tracing::info!(
                    "closed {count} UDP sockets that have to connect to another backend"
                );
            }
            Err(error) => tracing::warn!(
                "UDP sockets of this node whose backend is gone cannot be closed ({error}), so \
             programs have to notice by themselves; naru needs CAP_SYS_ADMIN, and a kernel with \
             CONFIG_INET_DIAG_DESTROY"
            ),
        },
    );
}
