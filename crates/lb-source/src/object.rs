//! Types and helpers shared by all kinds of Kubernetes objects.

use std::{borrow::Cow, fmt};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube_core::Resource;

use crate::SourceLocation;

/// A Kubernetes object together with the location it was read from.
#[derive(Clone, Debug)]
pub struct WithOrigin<T> {
    /// The location of the object's definition, for diagnostics.
    pub origin: SourceLocation,
    /// The parsed Kubernetes object.
    pub object: T,
}

/// The namespace and name that identify an object of a given kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ObjectKey {
    /// The object's namespace. Empty for cluster-scoped kinds.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// Identity and modification time of a Kubernetes object of any kind.
pub(crate) trait KubeObject {
    /// Returns the name of the kind, such as `Service`, for use in messages.
    fn kind_name() -> Cow<'static, str>;

    /// Returns the namespace and name. As with `kubectl apply`, a namespaced object without a
    /// namespace is in `default`.
    fn key(&self) -> ObjectKey;

    /// Returns the time of the last change to the object's spec, or `None` if it is unknown.
    fn last_modified(&self) -> Option<&Time>;
}

/// A parsed Kubernetes object as a trait object, so that objects of different kinds can be iterated
/// together.
pub(crate) trait StoredObject {
    /// Returns the object's address in memory, which tells versions of one object apart.
    fn address(&self) -> usize;

    /// Returns the location of the object's definition.
    fn origin(&self) -> &SourceLocation;

    /// Returns the object's name as it appears in diagnostics about manifests: `Kind namespace/name`.
    /// Cluster-scoped kinds get the namespace `default`.
    fn name_in_diagnostics(&self) -> String;
}

/// A condition on objects of any kind.
pub(crate) type ObjectFilter<'a> = &'a dyn Fn(&dyn StoredObject) -> bool;

impl<T: KubeObject> StoredObject for WithOrigin<T> {
    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn origin(&self) -> &SourceLocation {
        &self.origin
    }

    fn name_in_diagnostics(&self) -> String {
        let mut key = self.object.key();
        if key.namespace.is_empty() {
            key.namespace = "default".to_owned();
        }
        format!("{} {key}", T::kind_name())
    }
}

// === impl ObjectKey ===

impl ObjectKey {
    pub(crate) fn from_metadata(metadata: &ObjectMeta) -> Self {
        let namespace = metadata.namespace.as_deref().filter(|n| !n.is_empty());
        Self {
            namespace: namespace.unwrap_or("default").to_owned(),
            name: metadata.name.clone().unwrap_or_default(),
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

// === impl KubeObject ===

impl<K: Resource<DynamicType = ()>> KubeObject for K {
    fn kind_name() -> Cow<'static, str> {
        K::kind(&())
    }

    fn key(&self) -> ObjectKey {
        let mut key = ObjectKey::from_metadata(self.meta());
        if ["Node", "Namespace"].contains(&&*K::kind(&())) {
            key.namespace.clear();
        }
        key
    }

    fn last_modified(&self) -> Option<&Time> {
        last_modified(self.meta())
    }
}

/// Returns when an object was last modified: the latest time in `managedFields`, or else its
/// creation time. For objects from the API server, only changes to the spec count.
pub(crate) fn last_modified(metadata: &ObjectMeta) -> Option<&Time> {
    let changes = metadata.managed_fields.iter().flatten();
    let changed = changes.filter_map(|entry| entry.time.as_ref()).max();
    changed.or(metadata.creation_timestamp.as_ref())
}

/// Returns when an object was created, in seconds since the Unix epoch.
pub(crate) fn creation_time(metadata: &ObjectMeta) -> Option<i64> {
    Some(metadata.creation_timestamp.as_ref()?.0.as_second())
}

/// Returns whether `text` has only characters that Kubernetes allows in names. Excluding `/` and
/// `:` keeps `namespace/name:port` unambiguous.
pub(crate) fn is_valid_kubernetes_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    !text.is_empty() && text.chars().all(allowed)
}
