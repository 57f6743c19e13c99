//! Generates the CustomResourceDefinitions of the `metallb.io` resources from their Rust
//! [`types`](super::types).

use std::io;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube_core::{Resource as _, schema::StructuralSchemaRewriter};
use schemars::{JsonSchema, generate::SchemaSettings};
use serde_json::json;

use super::bgp::{BfdProfileSpec, BgpAdvertisementSpec, BgpPeerSpec, CommunitySpec};
use super::types::{
    BgpAnnouncementStatus, IpAddressPoolSpec, IpAddressPoolStatus, L2AdvertisementSpec,
    L2AnnouncementStatus, MetalLbResource, ResourceSpec, ServiceBgpStatusSpec, ServiceL2StatusSpec,
};

/// The printer columns that `kubectl get` shows, each as name, type and JSON path.
type PrinterColumns = &'static [(&'static str, &'static str, &'static str)];

/// Returns all CustomResourceDefinitions as YAML for `kubectl apply`.
///
/// # Errors
/// Fails if a schema cannot be serialized. This does not depend on any input.
pub fn metallb_crds_yaml() -> io::Result<String> {
    serde_saphyr::to_string_multiple(&metallb_crds()?).map_err(io::Error::other)
}

/// Returns all CustomResourceDefinitions. The definition of IPAddressPool comes first.
///
/// # Errors
/// Fails if a schema cannot be serialized. This does not depend on any input.
pub fn metallb_crds() -> io::Result<[CustomResourceDefinition; 8]> {
    let pools = build_crd::<IpAddressPoolSpec, IpAddressPoolStatus>(&[
        ("Auto Assign", "boolean", ".spec.autoAssign"),
        ("Avoid Buggy IPs", "boolean", ".spec.avoidBuggyIPs"),
        ("Addresses", "string", ".spec.addresses"),
    ])?;
    let advertisements = build_crd::<L2AdvertisementSpec, NoStatus>(&[
        ("IPAddressPools", "string", ".spec.ipAddressPools"),
        ("Interfaces", "string", ".spec.interfaces"),
    ])?;
    let l2_statuses = build_crd::<ServiceL2StatusSpec, L2AnnouncementStatus>(&[
        ("Allocated Node", "string", ".status.node"),
        ("Service Name", "string", ".status.serviceName"),
        ("Service Namespace", "string", ".status.serviceNamespace"),
    ])?;
    let bgp_statuses = build_crd::<ServiceBgpStatusSpec, BgpAnnouncementStatus>(&[
        ("Node", "string", ".status.node"),
        ("Service Name", "string", ".status.serviceName"),
        ("Service Namespace", "string", ".status.serviceNamespace"),
    ])?;
    let peers = build_crd::<BgpPeerSpec, NoStatus>(&[
        ("Address", "string", ".spec.peerAddress"),
        ("ASN", "string", ".spec.peerASN"),
        ("BFD Profile", "string", ".spec.bfdProfile"),
    ])?;
    let routes = build_crd::<BgpAdvertisementSpec, NoStatus>(&[
        ("IPAddressPools", "string", ".spec.ipAddressPools"),
        ("Peers", "string", ".spec.peers"),
    ])?;
    let communities = build_crd::<CommunitySpec, NoStatus>(&[])?;
    let profiles = build_crd::<BfdProfileSpec, NoStatus>(&[
        ("Transmit Interval", "integer", ".spec.transmitInterval"),
        ("Receive Interval", "integer", ".spec.receiveInterval"),
        ("Detect Multiplier", "integer", ".spec.detectMultiplier"),
    ])?;
    Ok([
        pools,
        advertisements,
        l2_statuses,
        bgp_statuses,
        peers,
        routes,
        communities,
        profiles,
    ])
}

/// An empty status: no controller writes a status for this kind.
#[derive(JsonSchema)]
struct NoStatus {}

fn build_crd<S: ResourceSpec + JsonSchema, T: JsonSchema>(
    columns: PrinterColumns,
) -> io::Result<CustomResourceDefinition> {
    let (kind, group) = (
        MetalLbResource::<S>::kind(&()),
        MetalLbResource::<S>::group(&()),
    );
    let columns = columns.iter();
    let columns = columns
        .map(|(name, type_name, path)| json!({"name": name, "type": type_name, "jsonPath": path}));
    let schema = json!({
        "type": "object",
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": structural_schema::<S>(),
            "status": structural_schema::<T>(),
        },
    });
    serde_json::from_value(json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{}.{group}", S::PLURAL)},
        "spec": {
            "group": group,
            "names": {
                "kind": kind,
                "listKind": format!("{kind}List"),
                "plural": S::PLURAL,
                "singular": kind.to_lowercase(),
            },
            "scope": "Namespaced",
            "versions": [{
                "name": MetalLbResource::<S>::version(&()),
                "served": true,
                "storage": true,
                "additionalPrinterColumns": columns.collect::<Vec<_>>(),
                "schema": {"openAPIV3Schema": schema},
                "subresources": {"status": {}},
            }],
        },
    }))
    .map_err(io::Error::other)
}

/// Generates the structural OpenAPI schema that the API server requires: subschemas are inlined,
/// and every field has a type.
fn structural_schema<T: JsonSchema>() -> serde_json::Value {
    let settings = SchemaSettings::openapi3().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    let mut generator = settings
        .with_transform(StructuralSchemaRewriter)
        .into_generator();
    generator.root_schema_for::<T>().to_value()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn committed_crds_yaml_matches_the_generated_definitions() {
        let committed = include_str!("../../../../deploy/crds.yaml");
        let current = committed == metallb_crds_yaml().unwrap();
        assert!(current, "out of date; run `naru crds > deploy/crds.yaml`");
    }

    /// Lists the fields of `schema` with their types.
    fn list_fields(path: &str, schema: &Value) -> BTreeSet<String> {
        let mut fields = BTreeSet::from([format!("{path}: {}", schema["type"])]);
        let named = schema["properties"].as_object().into_iter().flatten();
        let named = named.map(|(name, schema)| (name.as_str(), schema));
        let unnamed = ["items", "additionalProperties"].into_iter();
        for (name, schema) in named.chain(unnamed.filter_map(|key| Some((key, schema.get(key)?)))) {
            fields.extend(list_fields(&format!("{path}.{name}"), schema));
        }
        fields
    }

    #[test]
    fn the_definitions_keep_every_field_that_a_release_has_installed() {
        let list_all_fields = |yaml: &str| {
            let mut fields = BTreeSet::new();
            for crd in serde_saphyr::from_multiple::<Value>(yaml).unwrap() {
                for version in crd["spec"]["versions"].as_array().unwrap() {
                    let path = format!("{}/{}", crd["metadata"]["name"], version["name"]);
                    fields.extend(list_fields(&path, &version["schema"]["openAPIV3Schema"]));
                }
            }
            fields
        };
        let current = list_all_fields(&metallb_crds_yaml().unwrap());
        for stored in [
            include_str!("../../../../tests/formats/stored/dfde454/crds.yaml"),
            include_str!("../../../../tests/formats/stored/978c2df5/crds.yaml"),
        ] {
            let stored = list_all_fields(stored);
            assert!(stored.len() > 100, "{stored:?}");
            assert_eq!(&stored - &current, BTreeSet::new());
        }
    }
}
