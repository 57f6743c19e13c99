//! Serves images as a registry does.

use std::{net::Ipv4Addr, sync::Arc};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use tokio::net::TcpListener;

use super::{Images, MANIFEST};
use crate::{
    background::{Background, Shared},
    error::{Error, Result},
    netns::NetNs,
};

/// Where each node has its registry.
pub(crate) const ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 5000);

impl Images {
    /// Serves them in a node's namespace until that is dropped.
    pub(crate) fn serve(self: &Arc<Self>, node: &NetNs) -> Background<()> {
        let images = Arc::clone(self);
        Background::run(node, (), move |background| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build();
            let runtime = runtime.map_err(Error::io("a runtime"))?;
            runtime.block_on(run(images, background))
        })
    }
}

async fn run(images: Arc<Images>, background: &Shared<()>) -> Result<()> {
    let failed = || Error::io("the registry of a node");
    let listener = TcpListener::bind(ADDRESS).await.map_err(failed())?;
    let routes = Router::new()
        .route("/v2/", get(StatusCode::OK))
        .route("/v2/{*path}", get(answer))
        .with_state(images);
    let server = axum::serve(listener, routes).into_future();
    tokio::select! {
        ended = server => ended.map_err(failed()),
        () = background.stopped() => Ok(()),
    }
}

/// `NAME/manifests/TAG`, `NAME/manifests/DIGEST` and `NAME/blobs/DIGEST`.
async fn answer(State(images): State<Arc<Images>>, Path(path): Path<String>) -> Response {
    let parts = path.rsplitn(3, '/').collect::<Vec<_>>();
    let [reference, kind, name] = parts[..] else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let found = match reference.starts_with("sha256:") {
        true => images.blob(reference),
        false => images.manifest(name, reference),
    };
    let read = found.and_then(|blob| {
        let content = std::fs::read(&blob.path);
        Ok((blob.digest, content.map_err(Error::io("an image"))?))
    });
    let kind = match kind {
        "manifests" => MANIFEST,
        _ => "application/octet-stream",
    };
    match read {
        Ok((digest, content)) => {
            let digest = (HeaderName::from_static("docker-content-digest"), digest);
            let kind = (header::CONTENT_TYPE, kind.to_owned());
            ([kind, digest], content).into_response()
        }
        // The kubelet shows it as the reason why a pod does not start.
        Err(error) => (StatusCode::NOT_FOUND, error.to_string()).into_response(),
    }
}
