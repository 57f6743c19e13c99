//! Creates the address pool of `--addresses`.
//!
//! The controller does this, because neither Helm nor `kubectl apply` can create a custom resource in
//! the same step as its CustomResourceDefinition.

use std::time::Duration;

use kube::{
    Api, Client,
    api::{DynamicObject, ListParams, Patch, PatchParams},
};
use lb_kube::controller::notes::Note;
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    metallb::default_pool::{self, NAME, read_applied_addresses},
};
use tokio::time::{Instant, sleep};

/// The key of the note with the last value of `--addresses` that a controller has applied.
const NOTE_KEY: &str = "addresses";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which failures to create the pool are not logged, because the CustomResourceDefinitions
/// may still be being installed.
const WARNING_DELAY: Duration = Duration::from_secs(20);

/// Applies the objects for `addresses` once for each value, so that a restart undoes neither an edit nor a
/// deletion. The default namespace is that of the client.
pub(crate) async fn create_or_update_address_pool(
    cluster: KubeSource,
    namespace: Option<String>,
    addresses: &[String],
) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let mut note = Note::read(client.clone(), &namespace, NOTE_KEY).await;
    let text = format_note(addresses);
    if !addresses.is_empty() {
        if note.text() == text {
            tracing::info!(
                "the pool {NAME} stays as it is, edited or deleted, until --addresses changes"
            );
        } else {
            apply_objects(&client, &namespace, addresses).await;
        }
    }
    while note.write(text.clone()).await {
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

fn format_note(addresses: &[String]) -> String {
    addresses.join(",")
}

/// Creates an IPAddressPool with `addresses` and an L2Advertisement for it, or updates those that were made
/// for other addresses. Retries until both have succeeded.
async fn apply_objects(client: &Client, namespace: &str, addresses: &[String]) {
    let (started_at, mut reported) = (Instant::now(), None);
    for (resource, object) in default_pool::build_objects(addresses) {
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
        let kind = &resource.kind;
        while let Err(error) = apply_unless_made_for_same_value(&api, kind, &object).await {
            let error = format_kube_error(&error);
            if started_at.elapsed() > WARNING_DELAY && reported.as_ref() != Some(&error) {
                tracing::warn!(
                    "{kind} {namespace}/{NAME} for --addresses: {error}; trying again; it needs \
                     --install-crds or MetalLB's definitions, and deploy/controller-rbac.yaml"
                );
                reported = Some(error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Applies `object`, unless the existing one was made for the same value of `--addresses`. That one may
/// have been edited since, and Services may have addresses from the edit.
async fn apply_unless_made_for_same_value(
    api: &Api<DynamicObject>,
    kind: &str,
    object: &DynamicObject,
) -> kube::Result<()> {
    let value = read_applied_addresses(&object.metadata);
    // The controller's role may list these kinds, but not get them.
    let existing = api
        .list(&ListParams::default().fields(&format!("metadata.name={NAME}")))
        .await?;
    if existing
        .iter()
        .any(|existing| read_applied_addresses(&existing.metadata) == value)
    {
        tracing::info!("{kind} {NAME} stays as it is, with any edits, until --addresses changes");
        return Ok(());
    }
    let params = PatchParams::apply("naru-controller").force();
    api.patch(NAME, &params, &Patch::Apply(object)).await?;
    tracing::info!("applied {kind} {NAME}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    #[test]
    fn the_addresses_that_978c2df5_has_applied_count_as_unchanged() {
        let addresses = ["192.168.56.20-192.168.56.23", "192.168.56.28/31"].map(str::to_owned);
        let stored = include_str!("../../../tests/formats/stored/978c2df5/configmap.json");
        let map: ConfigMap = serde_json::from_str(stored).unwrap();
        assert_eq!(map.data.unwrap()[NOTE_KEY], format_note(&addresses));

        let stored = include_str!("../../../tests/formats/stored/978c2df5/pool.json");
        let stored: DynamicObject = serde_json::from_str(stored).unwrap();
        let [_, (_, pool)] = default_pool::build_objects(&addresses);
        assert_eq!(
            read_applied_addresses(&stored.metadata),
            read_applied_addresses(&pool.metadata)
        );
    }
}
