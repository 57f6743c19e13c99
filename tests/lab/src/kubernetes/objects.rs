//! Objects that are written many at a time, or whose time counts: `kubectl` takes a tenth of a
//! second for itself.

use std::time::Instant;

use futures_util::{StreamExt, TryStreamExt, stream};
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams},
};
use serde_json::Value;

use super::{Kube, client};
use crate::error::{Error, Result};

/// So many at a time.
const AT_ONCE: usize = 16;
/// Who writes, as the objects name it.
const MANAGER: &str = "naru-lab";

impl Kube {
    /// Has the API server apply these objects; gives when it had taken each.
    pub fn write(&self, objects: &[Value]) -> Result<Vec<Instant>> {
        let config = self.plane.kubeconfig();
        let machine = self.lab.node(&self.lab.topology().nodes[0].name);
        let written = machine.enter(|| {
            client::block_on(async {
                let client = client::client(&config).await?;
                let writing = objects.iter().map(|it| one(client.clone(), it));
                let writing = stream::iter(writing).buffered(AT_ONCE);
                writing.try_collect().await
            })
        });
        written??
    }
}

async fn one(client: Client, object: &Value) -> Result<Instant> {
    let text = |at: &str| {
        let text = object.pointer(at).and_then(Value::as_str);
        text.ok_or_else(|| Error::new(object, format!("there is no {at}")))
    };
    let version = text("/apiVersion")?;
    let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
    let (kind, name) = (text("/kind")?, text("/metadata/name")?);
    let namespace = text("/metadata/namespace")?;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    let api: Api<DynamicObject> = Api::namespaced_with(client, namespace, &resource);
    let params = PatchParams::apply(MANAGER).force();
    let taken = api.patch(name, &params, &Patch::Apply(object)).await;
    taken.map_err(|error| Error::new(format!("{kind} {namespace}/{name}"), error))?;
    Ok(Instant::now())
}
