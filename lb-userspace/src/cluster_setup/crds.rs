//! Installs the CustomResourceDefinitions.
//!
//! They are not among the objects of `deploy/`: `kubectl apply` would overwrite MetalLB's, and
//! `kubectl delete` would delete every pool with them.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition as Crd;
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    metallb::crd,
};
use tokio::time::sleep;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Creates the missing CustomResourceDefinitions and updates those that Naru installed. Retries
/// until all have succeeded.
pub(crate) async fn install_crds(cluster: KubeSource) -> anyhow::Result<()> {
    let api = Api::<Crd>::all(cluster.client().await?);
    let mut reported = None;
    // Install IPAddressPool last, because its appearance makes agents retry their watches of all
    // other kinds.
    for desired in crd::metallb_crds()?.iter().rev() {
        while let Err(error) = create_or_update_crd(&api, desired).await {
            let error = format_kube_error(&error);
            if reported.as_ref() != Some(&error) {
                tracing::warn!(
                    "CustomResourceDefinition {}: {error}; trying again; if the right is missing, \
                     apply deploy/controller-rbac.yaml",
                    desired.name_any()
                );
            }
            reported = Some(error);
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

async fn create_or_update_crd(api: &Api<Crd>, desired: &Crd) -> kube::Result<()> {
    let name = desired.name_any();
    let mut desired = desired.clone();
    match api.get_opt(&name).await? {
        Some(existing)
            if !is_installed_by_naru(&existing)
                || existing.spec.versions == desired.spec.versions =>
        {
            return Ok(());
        }
        Some(existing) => desired.metadata.resource_version = existing.metadata.resource_version,
        None => {}
    }
    // Unlike a POST, server-side apply lets RBAC restrict the creation to these names.
    let params = PatchParams::apply("naru-controller").force();
    api.patch(&name, &params, &Patch::Apply(desired)).await?;
    tracing::info!("installed CustomResourceDefinition {name}");
    Ok(())
}

/// Returns whether the CRD was installed by Naru's controller or by `kubectl apply` of `naru crds`.
/// Such a CRD has no labels, no annotations except kubectl's, and no description for `apiVersion`. By
/// contrast, Helm and other tools add labels, and MetalLB's CRDs have annotations and that description.
fn is_installed_by_naru(existing: &Crd) -> bool {
    let unmarked = existing.labels().is_empty()
        && existing
            .annotations()
            .keys()
            .all(|key| key == LAST_APPLIED_ANNOTATION);
    let [version] = existing.spec.versions.as_slice() else {
        return false;
    };
    let schema = version.schema.as_ref();
    let root = schema.and_then(|schema| schema.open_api_v3_schema.as_ref());
    let field = root.and_then(|root| root.properties.as_ref()?.get("apiVersion"));
    unmarked && field.is_some_and(|field| field.description.is_none())
}
