//! Reaches a cluster from a workstation, with nothing but a kubeconfig.

pub mod agents;
pub mod coverage;
pub mod exec;
mod placement;

use std::{path::Path, time::Duration};

use anyhow::{Context, anyhow};
use kube::Client;
use lb_source::cluster::{format_kube_error, kubeconfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A silent `exec` stream is pinged once a minute.
const READ_TIMEOUT: Duration = Duration::from_secs(90);
const KUBECONFIG_REMEDY: &str = "no cluster is configured: set KUBECONFIG, or give --kubeconfig. On a \
    control-plane node, the file is /etc/kubernetes/admin.conf or /etc/rancher/k3s/k3s.yaml";

/// A connection to a cluster's API server.
pub struct Cluster {
    /// The client with the kubeconfig's credentials.
    pub client: Client,
    /// The kubeconfig's context and the server's URL.
    pub name: String,
}

impl Cluster {
    /// Reads the kubeconfig as `kubectl` does. Sends no request.
    pub async fn connect(file: Option<&Path>, context: Option<&str>) -> anyhow::Result<Self> {
        let files = kubeconfig::read_files(file);
        let mut files = files.map_err(|error| anyhow!("{KUBECONFIG_REMEDY} ({error})"))?;
        if let Some(context) = context.filter(|name| !name.is_empty()) {
            files.current_context = Some(context.to_owned());
        }
        let context = files.current_context.clone();
        let context = context.context("the kubeconfig has no current context; give --context")?;
        let mut config = kubeconfig::load_current_context(files)
            .await
            .context("`kubectl config get-contexts` lists the contexts that can be used")?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = Some(READ_TIMEOUT);
        let url = config.cluster_url.to_string();
        Ok(Self {
            name: format!("{context} ({})", url.trim_end_matches('/')),
            client: kubeconfig::build_client(config).explain("the kubeconfig cannot be used")?,
        })
    }
}

/// Adds to a failed request what it was for.
pub(crate) trait Explain<T> {
    fn explain(self, purpose: impl std::fmt::Display) -> anyhow::Result<T>;
}

impl<T> Explain<T> for kube::Result<T> {
    fn explain(self, purpose: impl std::fmt::Display) -> anyhow::Result<T> {
        self.map_err(|error| anyhow!("{purpose}: {}", format_kube_error(&error)))
    }
}

/// Returns the HTTP status with which the API server has refused a request.
pub(crate) fn find_status_code<T>(result: &kube::Result<T>) -> Option<u16> {
    match result {
        Err(kube::Error::Api(status)) => Some(status.code),
        _ => None,
    }
}

/// Runs `task` on a runtime of its own.
pub fn block_on<T>(task: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    runtime.context("starting the runtime")?.block_on(task)
}
