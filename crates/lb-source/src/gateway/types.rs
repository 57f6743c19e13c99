//! The kinds of `gateway.networking.k8s.io` that Naru reads. All versions of a kind have these fields.
//!
//! Fields of type `Value` are not interpreted. They are listed so that a manifest may contain them.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use kube_core::DynamicResourceScope;
use lb_model::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object::{Key, Object, since};

/// The API group.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// Names the controller of its Gateways.
pub type GatewayClass = Resource<ClassSpec>;
/// An address with ports.
pub type Gateway = Resource<GatewaySpec>;
/// Leads TCP listeners to Services.
pub type TcpRoute = Resource<RouteSpec<false>>;
/// Leads UDP listeners to Services.
pub type UdpRoute = Resource<RouteSpec<true>>;
/// Lets routes of other namespaces use Services.
pub type ReferenceGrant = Resource<GrantSpec>;

/// An object of one of these kinds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resource<S> {
    #[serde(default)]
    pub(super) api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    pub(super) metadata: ObjectMeta,
    // Some CRDs do not require it, and one such object must not break the list of all.
    #[serde(default)]
    pub(super) spec: S,
    #[serde(default)]
    pub(super) status: Value,
}

/// Identifies a kind by its spec.
pub trait Spec {
    /// The kind's name.
    const KIND: &'static str;
    /// Its name in URLs.
    const PLURAL: &'static str;
    /// The version to use if the CRD does not serve `v1`.
    const OLDER: Option<&'static str> = None;
}

/// The spec of a [`GatewayClass`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClassSpec {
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
    pub(super) addresses: Vec<Address>,
    #[serde(default)]
    pub(super) infrastructure: Infrastructure,
    allowed_listeners: Option<Value>,
    tls: Option<Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Address {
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
    pub(super) namespaces: Namespaces,
    pub(super) kinds: Vec<Reference>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Namespaces {
    pub(super) from: Option<String>,
    pub(super) selector: Option<LabelSelector>,
}

/// The spec of a [`TcpRoute`] or a [`UdpRoute`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteSpec<const UDP: bool> {
    #[serde(default)]
    pub(super) parent_refs: Vec<Reference>,
    #[serde(default)]
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Rule {
    pub(super) backend_refs: Vec<Reference>,
    name: Option<Value>,
}

/// The spec of a [`ReferenceGrant`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GrantSpec {
    pub(super) from: Vec<Reference>,
    pub(super) to: Vec<Reference>,
}

/// A reference to a parent, a backend or a kind. Each uses some of the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reference {
    group: Option<String>,
    kind: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) name: Option<String>,
    pub(super) section_name: Option<String>,
    pub(super) port: Option<i32>,
    pub(super) weight: Option<u32>,
}

impl Reference {
    /// Whether it refers to this kind, which is also the default.
    pub(super) fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().is_none_or(|it| it == group)
            && self.kind.as_deref().is_none_or(|it| it == kind)
    }

    /// The object that it names. The default namespace is that of the referring object.
    pub(super) fn key(&self, from: &Key) -> Key {
        Key {
            namespace: self.namespace.as_ref().unwrap_or(&from.namespace).clone(),
            name: self.name.clone().unwrap_or_default(),
        }
    }
}

impl Spec for ClassSpec {
    const KIND: &'static str = "GatewayClass";
    const PLURAL: &'static str = "gatewayclasses";
}

impl Spec for GatewaySpec {
    const KIND: &'static str = "Gateway";
    const PLURAL: &'static str = "gateways";
}

impl<const UDP: bool> Spec for RouteSpec<UDP> {
    const KIND: &'static str = if UDP { "UDPRoute" } else { "TCPRoute" };
    const PLURAL: &'static str = if UDP { "udproutes" } else { "tcproutes" };
    const OLDER: Option<&'static str> = Some("v1alpha2");
}

impl Spec for GrantSpec {
    const KIND: &'static str = "ReferenceGrant";
    const PLURAL: &'static str = "referencegrants";
    const OLDER: Option<&'static str> = Some("v1beta1");
}

impl<S: Spec> kube_core::Resource for Resource<S> {
    /// The version.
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

impl<S: Spec> Object for Resource<S> {
    fn kind_name() -> Cow<'static, str> {
        S::KIND.into()
    }

    fn key(&self) -> Key {
        let mut key = Key::of(&self.metadata);
        if S::KIND == ClassSpec::KIND {
            key.namespace.clear();
        }
        key
    }

    fn since(&self) -> Option<&Time> {
        since(&self.metadata)
    }
}
