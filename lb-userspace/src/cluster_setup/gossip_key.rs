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
use lb_source::cluster::{KubeSource, format_kube_error};
use tokio::time::{Instant, sleep};

use super::ObjectName;

/// The key in the Secret's `data` that holds the gossip key.
const SECRET_DATA_KEY: &str = "key";
/// The file name of the gossip key's copy in the run directory.
pub(super) const KEY_FILE: &str = "gossip.key";
/// The total time for which reading the Secret is retried. The RBAC roles and the Secret may be
/// created after the pod.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the gossip key from a Secret, generating it if the Secret has none. Returns the path of a
/// copy in `run_dir`, which is needed because the kubelet takes up to a minute to update a mounted
/// Secret.
pub(crate) async fn fetch_or_generate_gossip_key(
    cluster: &KubeSource,
    secret: &ObjectName,
    run_dir: &Path,
) -> anyhow::Result<PathBuf> {
    let secrets = Api::<Secret>::namespaced(cluster.client().await?, &secret.namespace);
    let mut random = [0; 32];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut random))
        .context("generating a gossip key from /dev/urandom")?;
    let generated_key = STANDARD.encode(random);
    let deadline = Instant::now() + FETCH_TIMEOUT;
    let key = loop {
        match read_or_store_key(&secrets, secret, generated_key.as_bytes()).await {
            Ok(key) => break key,
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            Err(error) => {
                return Err(anyhow!(
                    "Secret {secret}: cannot get the gossip key: {}; apply deploy/ again, or, if \
                     the API server does not answer, set KUBERNETES_SERVICE_HOST and \
                     KUBERNETES_SERVICE_PORT to its own address",
                    format_kube_error(&error)
                ));
            }
        }
    };
    let path = run_dir.join(KEY_FILE);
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

async fn read_or_store_key(
    secrets: &Api<Secret>,
    name: &ObjectName,
    generated_key: &[u8],
) -> kube::Result<Vec<u8>> {
    let mut secret = secrets.get(&name.name).await?;
    let data = secret.data.get_or_insert_default();
    if let Some(key) = data.get(SECRET_DATA_KEY).filter(|key| !key.0.is_empty()) {
        return Ok(key.0.clone());
    }
    data.insert(
        SECRET_DATA_KEY.to_owned(),
        ByteString(generated_key.to_vec()),
    );
    // The update carries the resourceVersion, so exactly one of several concurrent agents succeeds.
    let params = PostParams::default();
    secrets.replace(&name.name, &params, &secret).await?;
    tracing::info!("generated the gossip key in Secret {name}");
    Ok(generated_key.to_vec())
}
