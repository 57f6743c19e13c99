//! Creates the address pool of `--addresses`.
//!
//! The controller does this, because neither Helm nor `kubectl apply` can create a custom resource in
//! the same step as its CustomResourceDefinition.

use std::time::Duration;

use kube::{
    Api, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams},
};
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    metallb::APPLIED_ADDRESSES_ANNOTATION,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

/// The name of the IPAddressPool and of its L2Advertisement. `deploy/controller-rbac.yaml` refers to
/// the same name.
const NAME: &str = "naru";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which failures to create the pool are not logged, because the CustomResourceDefinitions
/// may still be being installed.
const WARNING_DELAY: Duration = Duration::from_secs(20);

/// Creates an IPAddressPool with `addresses` and an L2Advertisement for it, or updates those that were made
/// for other addresses. Retries until both have succeeded. The default namespace is that of the client.
pub(crate) async fn create_or_update_address_pool(
    cluster: KubeSource,
    namespace: Option<String>,
    addresses: &[String],
) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let (started_at, mut reported) = (Instant::now(), None);
    for (kind, spec) in [
        ("L2Advertisement", json!({ "ipAddressPools": [NAME] })),
        ("IPAddressPool", json!({ "addresses": addresses })),
    ] {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("metallb.io", "v1beta1", kind));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &resource);
        let mut object = DynamicObject::new(NAME, &resource).data(json!({ "spec": spec }));
        object
            .annotations_mut()
            .insert(APPLIED_ADDRESSES_ANNOTATION.to_owned(), addresses.join(","));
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
    Ok(())
}

/// Applies `object`, unless the existing one was made for the same value of `--addresses`. That one may
/// have been edited since, and Services may have addresses from the edit.
async fn apply_unless_made_for_same_value(
    api: &Api<DynamicObject>,
    kind: &str,
    object: &DynamicObject,
) -> kube::Result<()> {
    let read_value = |object: &DynamicObject| {
        object
            .annotations()
            .get(APPLIED_ADDRESSES_ANNOTATION)
            .cloned()
    };
    // The controller's role may list these kinds, but not get them.
    let existing = api
        .list(&ListParams::default().fields(&format!("metadata.name={NAME}")))
        .await?;
    if existing
        .iter()
        .any(|existing| read_value(existing) == read_value(object))
    {
        tracing::info!("{kind} {NAME} stays as it is, with any edits, until --addresses changes");
        return Ok(());
    }
    let params = PatchParams::apply("naru-controller").force();
    api.patch(NAME, &params, &Patch::Apply(object)).await?;
    tracing::info!("applied {kind} {NAME}");
    Ok(())
}
