//! What the kernel said of the network, until it says that something of it has changed.
//!
//! To ask it takes longer than most changes of the source do: several answers, each of which waits
//! for its turn on a busy machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_node::net::{NetError, Network, Routes, Snapshot};

use super::backend_routes::BackendRoutes;

/// The peers whose link addresses the kernel is to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kept {
    /// By node name: by which interface, and where.
    pub(crate) there: BTreeMap<String, (u32, IpAddr)>,
    /// Those of them that left, and may be switched off by now.
    pub(crate) gone: BTreeSet<(u32, IpAddr)>,
}

/// What is known of the network.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    snapshot: Option<Arc<Snapshot>>,
    /// The routes to endpoints of which the source does not say where they are.
    pub(crate) placed: Routes,
    /// The interfaces of the default routes.
    defaults: Option<Vec<u32>>,
    /// The routes to backends that may be on other machines.
    pub(crate) backends: BackendRoutes,
    /// The routes to the other nodes and to BGP peers.
    pub(crate) nodes: Routes,
    /// Those of them whose link addresses it was asked to keep.
    pub(crate) kept: Option<Kept>,
}

impl Survey {
    /// Links, addresses, routes or rules have changed.
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Returns the interfaces of the default routes.
    ///
    /// # Errors
    /// Fails if they are not cached and the kernel does not answer.
    pub(crate) async fn defaults(&mut self, network: &Network) -> Result<Vec<u32>, NetError> {
        let defaults = match self.defaults.take() {
            Some(cached) => cached,
            None => network.default_interfaces().await?,
        };
        Ok(self.defaults.insert(defaults).clone())
    }

    /// The links and addresses.
    ///
    /// # Errors
    /// Where they are not known, and the kernel does not answer.
    pub(crate) async fn snapshot(&mut self, network: &Network) -> Result<Arc<Snapshot>, NetError> {
        let found = match self.snapshot.take() {
            Some(known) => known,
            None => Arc::new(network.snapshot().await?),
        };
        self.snapshot = Some(Arc::clone(&found));
        Ok(found)
    }
}
