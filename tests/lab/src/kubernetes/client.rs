//! A native Kubernetes API client, for operations where `kubectl` is too slow.

use std::path::Path;

use kube::{
    Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};

use crate::error::{Error, Result};

/// Creates an API client from a kubeconfig file.
pub(super) async fn from_kubeconfig(kubeconfig: &Path) -> Result<Client> {
    let to_error = |error: &dyn std::fmt::Display| Error::new(kubeconfig.display(), error);
    let config = Kubeconfig::read_from(kubeconfig).map_err(|error| to_error(&error))?;
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await;
    Client::try_from(config.map_err(|error| to_error(&error))?).map_err(|error| to_error(&error))
}

/// Runs a future on a single-threaded runtime, so that its sockets are in the calling thread's
/// network namespace.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    Ok(runtime
        .map_err(Error::io("creating a Tokio runtime"))?
        .block_on(work))
}
