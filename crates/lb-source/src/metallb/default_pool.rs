//! Builds the IPAddressPool and the L2Advertisement of `--addresses`. Does no I/O.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::{ApiResource, DynamicObject};
use serde_json::json;

use super::types::{IpAddressPool, L2Advertisement};

/// The name of both objects. `deploy/controller-rbac.yaml` refers to the same name.
pub const NAME: &str = "naru";
/// The annotation with the value of `--addresses` for which an object was last applied.
pub(super) const APPLIED_ADDRESSES_ANNOTATION: &str = "naru.dev/addresses";

/// Returns the objects for `addresses`, each with its kind. The pool comes last, so that its addresses are
/// announced from the start.
pub fn build_objects(addresses: &[String]) -> [(ApiResource, DynamicObject); 2] {
    let advertisement = json!({ "ipAddressPools": [NAME] });
    let pool = json!({ "addresses": addresses });
    [
        (ApiResource::erase::<L2Advertisement>(&()), advertisement),
        (ApiResource::erase::<IpAddressPool>(&()), pool),
    ]
    .map(|(resource, spec)| {
        let mut object = DynamicObject::new(NAME, &resource).data(json!({ "spec": spec }));
        let annotation = (APPLIED_ADDRESSES_ANNOTATION.to_owned(), addresses.join(","));
        object.metadata.annotations = Some([annotation].into());
        (resource, object)
    })
}

/// Returns the value of `--addresses` for which an object was last applied. It may have been edited since.
pub fn read_applied_addresses(metadata: &ObjectMeta) -> Option<&str> {
    let annotations = metadata.annotations.as_ref()?;
    annotations
        .get(APPLIED_ADDRESSES_ANNOTATION)
        .map(String::as_str)
}
