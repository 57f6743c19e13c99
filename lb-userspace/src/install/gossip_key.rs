//! Generates the cluster's gossip key.
//!
//! `deploy/` contains an empty Secret, and the first agent fills it. The agents thus need no right
//! to create Secrets, and do not wait for the controller, whose pod network may depend on them.

use std::{
    fs::{DirBuilder, File},
    io::{Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, anyhow};
use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{Api, api::PostParams};
use lb_source::cluster::{Cluster, causes};
use tokio::time::{Instant, sleep};

use super::ObjectName;

/// The field of the Secret.
const FIELD: &str = "key";
/// Name of the key's copy in the run directory.
pub(super) const FILE: &str = "gossip.key";
/// Time for which failures are retried. Roles and the Secret may be created after the pod.
const PATIENCE: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(500);

/// Reads the key from a Secret, generating it if the Secret has none. Returns the path of a copy in
/// `run_dir`: the kubelet takes up to a minute to update a mounted Secret.
pub(crate) async fn fetch(
    cluster: &Cluster,
    secret: &ObjectName,
    run_dir: &Path,
) -> anyhow::Result<PathBuf> {
    let secrets = Api::<Secret>::namespaced(cluster.client().await?, &secret.namespace);
    let mut random = [0; 32];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut random))
        .context("generating a gossip key from /dev/urandom")?;
    let proposal = STANDARD.encode(random);
    let deadline = Instant::now() + PATIENCE;
    let key = loop {
        match read_or_fill(&secrets, secret, proposal.as_bytes()).await {
            Ok(key) => break key,
            Err(_) if Instant::now() < deadline => sleep(RETRY).await,
            Err(error) => {
                return Err(anyhow!(
                    "Secret {secret}: cannot get the gossip key: {}; apply deploy/ again, or, if \
                     the API server does not answer, set KUBERNETES_SERVICE_HOST and \
                     KUBERNETES_SERVICE_PORT to its own address",
                    causes(&error)
                ));
            }
        }
    };
    let path = run_dir.join(FILE);
    let write = || {
        let mut dir = DirBuilder::new();
        dir.recursive(true).mode(0o700).create(run_dir)?;
        let mut file = File::options();
        file.write(true).create(true).truncate(true).mode(0o600);
        file.open(&path)?.write_all(&key)
    };
    write().with_context(|| format!("{}; make --run-dir writable", path.display()))?;
    Ok(path)
}

async fn read_or_fill(
    secrets: &Api<Secret>,
    name: &ObjectName,
    proposal: &[u8],
) -> kube::Result<Vec<u8>> {
    let mut secret = secrets.get(&name.name).await?;
    let data = secret.data.get_or_insert_default();
    if let Some(key) = data.get(FIELD).filter(|key| !key.0.is_empty()) {
        return Ok(key.0.clone());
    }
    data.insert(FIELD.to_owned(), ByteString(proposal.to_vec()));
    // The update carries the resourceVersion, so of several agents exactly one succeeds.
    let params = PostParams::default();
    secrets.replace(&name.name, &params, &secret).await?;
    tracing::info!("generated the gossip key in Secret {name}");
    Ok(proposal.to_vec())
}
