//! What all objects have in common, whatever their kind.

use std::{borrow::Cow, fmt};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube_core::Resource;

use crate::Origin;

/// An object and where it was read.
#[derive(Clone, Debug)]
pub struct Sourced<T> {
    /// For messages.
    pub origin: Origin,
    /// The object.
    pub object: T,
}

/// Namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Key {
    /// Empty for a kind without.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// An object of some kind.
pub(crate) trait Object {
    /// What messages call the kind.
    fn kind_name() -> Cow<'static, str>;

    /// What it is called; in a file an object without a namespace is in `default`, as `kubectl
    /// apply` has it.
    fn key(&self) -> Key;

    /// Since when it asks for what it does, as far as its kind says so.
    fn since(&self) -> Option<&Time>;
}

// === impl Key ===

impl Key {
    pub(crate) fn of(metadata: &ObjectMeta) -> Self {
        let namespace = metadata.namespace.as_deref().filter(|n| !n.is_empty());
        Self {
            namespace: namespace.unwrap_or("default").to_owned(),
            name: metadata.name.clone().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

// === impl Object ===

impl<K: Resource<DynamicType = ()>> Object for K {
    fn kind_name() -> Cow<'static, str> {
        K::kind(&())
    }

    fn key(&self) -> Key {
        let mut key = Key::of(self.meta());
        if ["Node", "Namespace"].contains(&&*K::kind(&())) {
            key.namespace.clear();
        }
        key
    }

    fn since(&self) -> Option<&Time> {
        since(self.meta())
    }
}

/// When somebody changed last what an object asks for, see [`crate::cluster`].
pub(crate) fn since(metadata: &ObjectMeta) -> Option<&Time> {
    let changes = metadata.managed_fields.iter().flatten();
    let changed = changes.filter_map(|it| it.time.as_ref()).max();
    changed.or(metadata.creation_timestamp.as_ref())
}

/// Whether Kubernetes would take it as a name, as far as naru depends on it: without
/// `/` and `:`, `namespace/name:port` names one port only.
pub(crate) fn is_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    !text.is_empty() && text.chars().all(allowed)
}
