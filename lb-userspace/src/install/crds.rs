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
    cluster::{Cluster, causes},
    metallb::crd,
};
use tokio::time::sleep;

const RETRY: Duration = Duration::from_secs(2);
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Creates the missing definitions and updates Naru's own. Retries until that has succeeded.
pub(crate) async fn install(cluster: Cluster) -> anyhow::Result<()> {
    let api = Api::<Crd>::all(cluster.client().await?);
    let mut reported = None;
    // The pools' definition comes last, because its arrival makes agents retry all other kinds.
    for wanted in crd::definitions()?.iter().rev() {
        while let Err(error) = install_one(&api, wanted).await {
            let error = causes(&error);
            if reported.as_ref() != Some(&error) {
                tracing::warn!(
                    "CustomResourceDefinition {}: {error}; trying again; if the right is missing, \
                     apply deploy/controller-rbac.yaml",
                    wanted.name_any()
                );
            }
            reported = Some(error);
            sleep(RETRY).await;
        }
    }
    Ok(())
}

async fn install_one(api: &Api<Crd>, wanted: &Crd) -> kube::Result<()> {
    let name = wanted.name_any();
    let mut wanted = wanted.clone();
    match api.get_opt(&name).await? {
        Some(present) if !is_own(&present) || present.spec.versions == wanted.spec.versions => {
            return Ok(());
        }
        Some(present) => wanted.metadata.resource_version = present.metadata.resource_version,
        None => {}
    }
    // Unlike a POST, server-side apply lets RBAC restrict the creation to these names.
    let params = PatchParams::apply("naru-controller").force();
    api.patch(&name, &params, &Patch::Apply(wanted)).await?;
    tracing::info!("installed CustomResourceDefinition {name}");
    Ok(())
}

/// Recognizes a definition that the controller or `kubectl apply` of `naru crds` has installed.
/// Helm and other tools add labels. MetalLB's have annotations and describe `apiVersion`.
fn is_own(present: &Crd) -> bool {
    let unmarked =
        present.labels().is_empty() && present.annotations().keys().all(|key| key == LAST_APPLIED);
    let [version] = present.spec.versions.as_slice() else {
        return false;
    };
    let schema = version.schema.as_ref();
    let root = schema.and_then(|schema| schema.open_api_v3_schema.as_ref());
    let field = root.and_then(|root| root.properties.as_ref()?.get("apiVersion"));
    unmarked && field.is_some_and(|field| field.description.is_none())
}
