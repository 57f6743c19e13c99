//! The CustomResourceDefinitions of the kinds in [`types`](super::types), out of the types
//! themselves.

use std::io;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube_core::{Resource as _, schema::StructuralSchemaRewriter};
use schemars::{JsonSchema, generate::SchemaSettings};
use serde_json::json;

use super::bgp::{BfdProfileSpec, BgpAdvertisementSpec, BgpPeerSpec, CommunitySpec};
use super::types::{
    AnnouncedStatus, IpAddressPoolSpec, IpAddressPoolStatus, L2AdvertisementSpec, Resource,
    RoutedStatus, ServiceBgpStatusSpec, ServiceL2StatusSpec, Spec,
};

/// Columns of `kubectl get`: name, type, path.
type Columns = &'static [(&'static str, &'static str, &'static str)];

/// All of them, as YAML for `kubectl apply`.
///
/// # Errors
/// Where a schema cannot be written, which no input brings about.
pub fn yaml() -> io::Result<String> {
    serde_saphyr::to_string_multiple(&definitions()?).map_err(io::Error::other)
}

/// Returns all definitions, that of the pools first.
///
/// # Errors
/// As [`yaml`].
pub fn definitions() -> io::Result<[CustomResourceDefinition; 8]> {
    let pools = definition::<IpAddressPoolSpec, IpAddressPoolStatus>(&[
        ("Auto Assign", "boolean", ".spec.autoAssign"),
        ("Avoid Buggy IPs", "boolean", ".spec.avoidBuggyIPs"),
        ("Addresses", "string", ".spec.addresses"),
    ])?;
    let advertisements = definition::<L2AdvertisementSpec, NoStatus>(&[
        ("IPAddressPools", "string", ".spec.ipAddressPools"),
        ("Interfaces", "string", ".spec.interfaces"),
    ])?;
    let announced = definition::<ServiceL2StatusSpec, AnnouncedStatus>(&[
        ("Allocated Node", "string", ".status.node"),
        ("Service Name", "string", ".status.serviceName"),
        ("Service Namespace", "string", ".status.serviceNamespace"),
    ])?;
    let routed = definition::<ServiceBgpStatusSpec, RoutedStatus>(&[
        ("Node", "string", ".status.node"),
        ("Service Name", "string", ".status.serviceName"),
        ("Service Namespace", "string", ".status.serviceNamespace"),
    ])?;
    let peers = definition::<BgpPeerSpec, NoStatus>(&[
        ("Address", "string", ".spec.peerAddress"),
        ("ASN", "string", ".spec.peerASN"),
        ("BFD Profile", "string", ".spec.bfdProfile"),
    ])?;
    let routes = definition::<BgpAdvertisementSpec, NoStatus>(&[
        ("IPAddressPools", "string", ".spec.ipAddressPools"),
        ("Peers", "string", ".spec.peers"),
    ])?;
    let communities = definition::<CommunitySpec, NoStatus>(&[])?;
    let profiles = definition::<BfdProfileSpec, NoStatus>(&[
        ("Transmit Interval", "integer", ".spec.transmitInterval"),
        ("Receive Interval", "integer", ".spec.receiveInterval"),
        ("Detect Multiplier", "integer", ".spec.detectMultiplier"),
    ])?;
    Ok([
        pools,
        advertisements,
        announced,
        routed,
        peers,
        routes,
        communities,
        profiles,
    ])
}

/// Of a kind that nobody writes back to.
#[derive(JsonSchema)]
struct NoStatus {}

fn definition<S: Spec + JsonSchema, T: JsonSchema>(
    columns: Columns,
) -> io::Result<CustomResourceDefinition> {
    let (kind, group) = (Resource::<S>::kind(&()), Resource::<S>::group(&()));
    let columns = columns.iter();
    let columns =
        columns.map(|(name, of, path)| json!({"name": name, "type": of, "jsonPath": path}));
    let schema = json!({
        "type": "object",
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": schema::<S>(),
            "status": schema::<T>(),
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
                "name": Resource::<S>::version(&()),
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

/// A schema as the API server takes it: all in one place, and every field typed.
fn schema<T: JsonSchema>() -> serde_json::Value {
    let settings = SchemaSettings::openapi3().with(|it| {
        it.inline_subschemas = true;
        it.meta_schema = None;
    });
    let mut generator = settings
        .with_transform(StructuralSchemaRewriter)
        .into_generator();
    generator.root_schema_for::<T>().to_value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_users_apply_is_what_the_types_say() {
        let committed = include_str!("../../../../deploy/crds.yaml");
        let current = committed == yaml().unwrap();
        assert!(current, "it is not: `naru crds > deploy/crds.yaml`");
    }
}
