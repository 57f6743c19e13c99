//! Opens the listeners of kube-proxy's health port (10256) and of the health check node ports.
//!
//! kube-proxy binds these ports as soon as it starts, and if binding a health check node port fails, it
//! does not retry until the Service changes. With `--replace-kube-proxy=auto`, kube-proxy may start at
//! any time, so the agent leaves these ports unbound. A socket lookup program steers their connections
//! to the agent's listeners on other ports.

use std::{io, net::SocketAddr};

use lb_api::ReplaceKubeProxyMode;
use lb_datapath::{Datapath, SkLookupListeners};
use tokio::net::TcpListener;

use crate::kube_proxy::ServiceProxyHandle;

/// Opens listeners for kube-proxy's health ports. If the `sk_lookup` BPF program is attached, it
/// steers their connections to listeners on other ports, so that kube-proxy can still bind them.
/// Otherwise the ports are bound directly.
#[derive(Clone)]
pub(crate) struct HealthPortBinder(Option<SkLookupListeners>);

impl HealthPortBinder {
    pub(crate) fn new(kube_proxy: Option<&ServiceProxyHandle>, datapath: &mut Datapath) -> Self {
        if kube_proxy.is_none_or(|handle| {
            handle.status.borrow().replace_kube_proxy != ReplaceKubeProxyMode::Auto
        }) {
            return Self(None);
        }
        let steering = datapath
            .links
            .attach_sk_lookup_program()
            .inspect_err(|error| {
                tracing::warn!(
                    "{error}; the agent binds kube-proxy's health ports instead; if kube-proxy \
                 returns, restart it once Naru has released them"
                );
            });
        Self(steering.ok())
    }

    pub(crate) fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let listener = match &self.0 {
            Some(steering) => steering.listen(address)?,
            None => std::net::TcpListener::bind(address)?,
        };
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    }
}
