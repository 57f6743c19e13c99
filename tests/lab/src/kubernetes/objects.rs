//! Applies objects through the API directly, for bulk or timed writes. Each `kubectl` invocation
//! would add about 100 ms.

use std::time::Instant;

use futures_util::{StreamExt, TryStreamExt, stream};
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams},
};
use serde_json::Value;

use super::client;
use crate::{
    controlplane::ControlPlane,
    error::{Error, Result},
};

/// The maximum number of concurrent API requests.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// The field manager name for server-side apply.
const FIELD_MANAGER: &str = "naru-lab";

impl ControlPlane {
    /// Applies objects with server-side apply, and returns the time at which the API server
    /// accepted each.
    pub fn apply_objects(&self, objects: &[Value]) -> Result<Vec<Instant>> {
        let config = self.kubeconfig_path();
        let written = self.namespace().run_inside(|| {
            client::block_on(async {
                let client = client::from_kubeconfig(&config).await?;
                let writing = objects
                    .iter()
                    .map(|object| apply_object(client.clone(), object));
                let writing = stream::iter(writing).buffered(MAX_CONCURRENT_REQUESTS);
                writing.try_collect().await
            })
        });
        written??
    }

    /// Applies one object, and returns the time at which its request was sent. The TLS handshake precedes
    /// that time.
    pub fn apply_object_after_handshake(&self, object: &Value) -> Result<Instant> {
        let config = self.kubeconfig_path();
        self.namespace().run_inside(|| {
            client::block_on(async {
                let client = client::from_kubeconfig(&config).await?;
                let version = client.apiserver_version().await;
                version.map_err(|error| Error::new("the API server", error))?;
                let sent_at = Instant::now();
                apply_object(client, object).await.map(|_| sent_at)
            })
        })??
    }
}

async fn apply_object(client: Client, object: &Value) -> Result<Instant> {
    let string_at = |pointer: &str| {
        let text = object.pointer(pointer).and_then(Value::as_str);
        text.ok_or_else(|| Error::new(object, format!("missing field {pointer}")))
    };
    let version = string_at("/apiVersion")?;
    let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
    let (kind, name) = (string_at("/kind")?, string_at("/metadata/name")?);
    let namespace = string_at("/metadata/namespace")?;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    let api: Api<DynamicObject> = Api::namespaced_with(client, namespace, &resource);
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let result = api.patch(name, &params, &Patch::Apply(object)).await;
    result.map_err(|error| Error::new(format!("{kind} {namespace}/{name}"), error))?;
    Ok(Instant::now())
}
