//! A client of the API server, for what `kubectl` is too slow for.

use std::path::Path;

use kube::{
    Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};

use crate::error::{Error, Result};

/// A client by a kubeconfig.
pub(super) async fn client(kubeconfig: &Path) -> Result<Client> {
    let wrong = |error: &dyn std::fmt::Display| Error::new(kubeconfig.display(), error);
    let config = Kubeconfig::read_from(kubeconfig).map_err(|error| wrong(&error))?;
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await;
    Client::try_from(config.map_err(|error| wrong(&error))?).map_err(|error| wrong(&error))
}

/// Does something in the namespace that the thread is in.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    Ok(runtime.map_err(Error::io("a runtime"))?.block_on(work))
}
