//! The `gateway.networking.k8s.io` resources that Naru reads. The fields are common to all API
//! versions of a kind.
//!
//! Fields of type `Value` are not interpreted. They are declared so that a manifest may contain
//! them.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use kube_core::DynamicResourceScope;
use lb_model::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object::{KubeObject, ObjectKey, last_modified};

/// The API group of all Gateway API resources.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// A GatewayClass, which names the controller responsible for its Gateways.
pub type GatewayClass = GatewayApiObject<GatewayClassSpec>;
/// A Gateway: a set of addresses and the listeners on them.
pub type Gateway = GatewayApiObject<GatewaySpec>;
/// A TCPRoute, which connects TCP listeners to backend Services.
pub type TcpRoute = GatewayApiObject<RouteSpec<false>>;
/// A UDPRoute, which connects UDP listeners to backend Services.
pub type UdpRoute = GatewayApiObject<RouteSpec<true>>;
/// A ReferenceGrant, which allows routes in other namespaces to reference Services.
pub type ReferenceGrant = GatewayApiObject<ReferenceGrantSpec>;

/// A Gateway API object whose kind is determined by its spec type `S`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayApiObject<S> {
    #[serde(default)]
    pub(super) api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    pub(super) metadata: ObjectMeta,
    // Some CRDs do not require `spec`, and one object without it must not fail the whole list.
    #[serde(default)]
    pub(super) spec: S,
    #[serde(default)]
    pub(super) status: Value,
}

/// Associates a spec type with its Gateway API kind.
pub trait ResourceSpec {
    /// The name of the kind, such as `Gateway`.
    const KIND: &'static str;
    /// The plural resource name used in API paths.
    const PLURAL: &'static str;
    /// The API version to use if the CRD does not serve `v1`.
    const FALLBACK_VERSION: Option<&'static str> = None;
}

/// The spec of a [`GatewayClass`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub(super) controller_name: String,
    pub(super) parameters_ref: Option<Value>,
    description: Option<Value>,
}

/// The spec of a [`Gateway`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewaySpec {
    pub(super) gateway_class_name: String,
    pub(super) listeners: Vec<Listener>,
    #[serde(default)]
    pub(super) addresses: Vec<GatewayAddress>,
    #[serde(default)]
    pub(super) infrastructure: Infrastructure,
    allowed_listeners: Option<Value>,
    tls: Option<Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct GatewayAddress {
    pub(super) r#type: Option<String>,
    #[serde(default)]
    pub(super) value: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Infrastructure {
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
    pub(super) parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Listener {
    pub(super) name: String,
    pub(super) port: i32,
    pub(super) protocol: String,
    #[serde(default)]
    pub(super) allowed_routes: AllowedRoutes,
    hostname: Option<Value>,
    tls: Option<Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AllowedRoutes {
    pub(super) namespaces: RouteNamespaces,
    pub(super) kinds: Vec<GatewayApiReference>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RouteNamespaces {
    pub(super) from: Option<String>,
    pub(super) selector: Option<LabelSelector>,
}

/// The spec of a [`TcpRoute`] or a [`UdpRoute`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteSpec<const UDP: bool> {
    #[serde(default)]
    pub(super) parent_refs: Vec<GatewayApiReference>,
    #[serde(default)]
    pub(super) rules: Vec<RouteRule>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct RouteRule {
    pub(super) backend_refs: Vec<GatewayApiReference>,
    name: Option<Value>,
}

/// The spec of a [`ReferenceGrant`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReferenceGrantSpec {
    pub(super) from: Vec<GatewayApiReference>,
    pub(super) to: Vec<GatewayApiReference>,
}

/// A reference to a parent Gateway, a backend or a kind. Each use sets only some of the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GatewayApiReference {
    group: Option<String>,
    kind: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) name: Option<String>,
    pub(super) section_name: Option<String>,
    pub(super) port: Option<i32>,
    pub(super) weight: Option<u32>,
}

impl GatewayApiReference {
    /// Returns whether the reference has this group and kind. An unset group or kind matches.
    pub(super) fn matches_kind(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().is_none_or(|value| value == group)
            && self.kind.as_deref().is_none_or(|value| value == kind)
    }

    /// Returns the key of the referenced object. The namespace defaults to that of the referring
    /// object `from`.
    pub(super) fn target_key(&self, from: &ObjectKey) -> ObjectKey {
        ObjectKey {
            namespace: self.namespace.as_ref().unwrap_or(&from.namespace).clone(),
            name: self.name.clone().unwrap_or_default(),
        }
    }
}

impl ResourceSpec for GatewayClassSpec {
    const KIND: &'static str = "GatewayClass";
    const PLURAL: &'static str = "gatewayclasses";
}

impl ResourceSpec for GatewaySpec {
    const KIND: &'static str = "Gateway";
    const PLURAL: &'static str = "gateways";
}

impl<const UDP: bool> ResourceSpec for RouteSpec<UDP> {
    const KIND: &'static str = if UDP { "UDPRoute" } else { "TCPRoute" };
    const PLURAL: &'static str = if UDP { "udproutes" } else { "tcproutes" };
    const FALLBACK_VERSION: Option<&'static str> = Some("v1alpha2");
}

impl ResourceSpec for ReferenceGrantSpec {
    const KIND: &'static str = "ReferenceGrant";
    const PLURAL: &'static str = "referencegrants";
    const FALLBACK_VERSION: Option<&'static str> = Some("v1beta1");
}

impl<S: ResourceSpec> kube_core::Resource for GatewayApiObject<S> {
    /// The API version, which is selected at run time.
    type DynamicType = &'static str;
    type Scope = DynamicResourceScope;

    fn kind(_: &Self::DynamicType) -> Cow<'_, str> {
        S::KIND.into()
    }

    fn group(_: &Self::DynamicType) -> Cow<'_, str> {
        GROUP.into()
    }

    fn version(version: &Self::DynamicType) -> Cow<'_, str> {
        (*version).into()
    }

    fn plural(_: &Self::DynamicType) -> Cow<'_, str> {
        S::PLURAL.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl<S: ResourceSpec> KubeObject for GatewayApiObject<S> {
    fn kind_name() -> Cow<'static, str> {
        S::KIND.into()
    }

    fn key(&self) -> ObjectKey {
        let mut key = ObjectKey::from_metadata(&self.metadata);
        if S::KIND == GatewayClassSpec::KIND {
            key.namespace.clear();
        }
        key
    }

    fn last_modified(&self) -> Option<&Time> {
        last_modified(&self.metadata)
    }
}
