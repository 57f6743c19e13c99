//! Serves the lab's images over the OCI registry pull API.

use std::{net::Ipv4Addr, sync::Arc};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use tokio::net::TcpListener;

use super::{ImageStore, MANIFEST_MEDIA_TYPE};
use crate::{
    background::{BackgroundTask, TaskState},
    error::{Error, Result},
    lab::Lab,
    netns::NetNs,
};

/// The address and port of the registry in each node's network namespace.
pub(crate) const REGISTRY_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 5000);

impl ImageStore {
    /// Starts an image registry in each node's namespace. A registry runs until its task is dropped.
    pub(crate) fn start_registries(self: &Arc<Self>, lab: &Lab) -> Vec<BackgroundTask<()>> {
        let nodes = lab.topology().nodes.iter();
        let registries = nodes.map(|node| self.start_registry(lab.netns(&node.name)));
        registries.collect()
    }

    fn start_registry(self: &Arc<Self>, node: &NetNs) -> BackgroundTask<()> {
        let images = Arc::clone(self);
        BackgroundTask::spawn(node, (), move |background| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build();
            let runtime = runtime.map_err(Error::io("creating a Tokio runtime"))?;
            runtime.block_on(serve_registry(images, background))
        })
    }
}

async fn serve_registry(images: Arc<ImageStore>, background: &TaskState<()>) -> Result<()> {
    let io_error = || Error::io("the registry of a node");
    let listener = TcpListener::bind(REGISTRY_ADDRESS)
        .await
        .map_err(io_error())?;
    let routes = Router::new()
        .route("/v2/", get(StatusCode::OK))
        .route("/v2/{*path}", get(handle_pull_request))
        .with_state(images);
    let server = axum::serve(listener, routes).into_future();
    tokio::select! {
        result = server => result.map_err(io_error()),
        () = background.wait_for_stop() => Ok(()),
    }
}

/// Handles registry requests for `NAME/manifests/TAG`, `NAME/manifests/DIGEST` and
/// `NAME/blobs/DIGEST`.
async fn handle_pull_request(
    State(images): State<Arc<ImageStore>>,
    Path(path): Path<String>,
) -> Response {
    let parts = path.rsplitn(3, '/').collect::<Vec<_>>();
    let [reference, kind, name] = parts[..] else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let found = match reference.starts_with("sha256:") {
        true => images.find_blob(reference),
        false => images.build_manifest(name, reference),
    };
    let read = found.and_then(|blob| {
        let content = std::fs::read(&blob.path);
        Ok((blob.digest, content.map_err(Error::io("an image"))?))
    });
    let kind = match kind {
        "manifests" => MANIFEST_MEDIA_TYPE,
        _ => "application/octet-stream",
    };
    match read {
        Ok((digest, content)) => {
            let digest = (HeaderName::from_static("docker-content-digest"), digest);
            let kind = (header::CONTENT_TYPE, kind.to_owned());
            ([kind, digest], content).into_response()
        }
        // The kubelet reports this text as the reason for the failed image pull.
        Err(error) => (StatusCode::NOT_FOUND, error.to_string()).into_response(),
    }
}
