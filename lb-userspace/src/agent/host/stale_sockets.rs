//! Clients on the node whose UDP backend is gone, or has come back.

use lb_node::{datapath::Datapath, net};

/// Destroys UDP sockets that are connected to a backend that is gone, or to nobody where there is one
/// again. Whether that can be done is no condition of anything else.
pub(crate) fn free(datapath: &mut Datapath) {
    let stranded = match datapath.stranded() {
        Ok(Some(stranded)) => stranded,
        Ok(None) => return,
        Err(error) => return tracing::warn!("sockets whose backend is gone: {error}"),
    };
    tokio::task::spawn_blocking(move || match net::destroy(&stranded.sockets()) {
        Ok(0) => {}
        Ok(n) => {
            tracing::info!("closed {n} UDP sockets that have to connect to another backend");
        }
        Err(error) => tracing::warn!(
            "UDP sockets of this node whose backend is gone cannot be closed ({error}), so \
             programs have to notice by themselves; naru needs CAP_SYS_ADMIN, and a kernel with \
             CONFIG_INET_DIAG_DESTROY"
        ),
    });
}
