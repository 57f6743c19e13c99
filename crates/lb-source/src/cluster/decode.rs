//! Decodes the objects of a list or watch one by one, so that an object that does not fit its Rust
//! type fails alone. A CRD may allow more than the type does.
//!
//! kube's `DeserializeGuard` copies each object twice, and still fails the whole list if the
//! metadata is odd or a value is nested too deeply.

use std::{borrow::Cow, fmt};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{
    Resource,
    core::{ApiResource, DynamicResourceScope},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::{erased::Erased, redact};

/// The maximum nesting depth of decoded JSON. Deeper values are skipped: Naru reads no field that deep, and
/// serde_json fails at 128 levels unless it skips them.
const MAX_DEPTH: usize = 64;

/// An object of any kind from the API server. All watches have this type, so that kube's client and
/// watcher are compiled once instead of once for each kind.
#[derive(Clone, Debug)]
pub(super) struct RawObject {
    /// The object's name, namespace and resource version.
    pub(super) metadata: ObjectMeta,
    json: Value,
}

impl RawObject {
    /// Returns whether the object's deletion waits for a finalizer.
    pub(super) fn is_being_deleted(&self) -> bool {
        !self.json["metadata"]["deletionTimestamp"].is_null()
    }

    /// Decodes the object. The error has the path of the field that does not fit, and the cause.
    pub(super) fn decode<K: DeserializeOwned>(&self) -> Result<K, String> {
        // Tracking the path is slower, so only a failed object is decoded with it.
        K::deserialize(&self.json)
            .or_else(|_| serde_path_to_error::deserialize(&self.json).map(|Erased(object)| object))
            .map_err(|error| {
                let cause =
                    redact::redact_decode_error(error.inner().to_string(), &self.json.to_string());
                format!("{}: {cause}", error.path())
            })
    }
}

impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = ShallowValue(MAX_DEPTH).deserialize(deserializer)?;
        let field = |name: &str| json["metadata"][name].as_str().map(str::to_owned);
        let metadata = ObjectMeta {
            name: field("name"),
            namespace: field("namespace"),
            resource_version: field("resourceVersion"),
            ..ObjectMeta::default()
        };
        Ok(Self { metadata, json })
    }
}

impl Resource for RawObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Deserializes any JSON value down to the given depth. Deeper values become null.
#[derive(Clone, Copy)]
struct ShallowValue(usize);

impl<'de> DeserializeSeed<'de> for ShallowValue {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.0.checked_sub(1) {
            Some(depth) => deserializer.deserialize_any(Self(depth)),
            None => IgnoredAny::deserialize(deserializer).map(|_| Value::Null),
        }
    }
}

impl<'de> Visitor<'de> for ShallowValue {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = map.next_key()? {
            fields.insert(key, map.next_value_seed(self)?);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use kube::core::ObjectList;

    use super::*;
    use crate::metallb::bgp::BgpPeer;

    #[test]
    fn odd_objects_do_not_fail_their_list() {
        let deep = format!("{}1{}", "{\"f:a\":".repeat(5000), "}".repeat(5000));
        let list = format!(
            r#"{{"metadata": {{}}, "items": [
                {{"metadata": {{"name": "a"}}, "spec": {{"ports": [{{"port": 1e10}}]}}}},
                {{"metadata": {{"name": "b", "creationTimestamp": "never"}}}},
                {{"metadata": {{"name": "c", "managedFields": [{{"fieldsV1": {deep}}}]}}}},
                {{"metadata": {{"name": "d"}}, "spec": {{"ports": [{{"port": 80}}]}}}}]}}"#
        );
        let list: ObjectList<RawObject> = serde_json::from_str(&list).unwrap();
        let errors: Vec<_> = list
            .iter()
            .map(|object| object.decode::<Service>().err())
            .collect();
        let outcomes = list.iter().zip(&errors).map(|(object, error)| {
            let field = error.as_ref().and_then(|error| error.split(':').next());
            (object.meta().name.as_deref().unwrap(), field)
        });
        assert_eq!(
            outcomes.collect::<Vec<_>>(),
            [
                ("a", Some("spec.ports[0].port")),
                ("b", Some("metadata.creationTimestamp")),
                ("c", None),
                ("d", None),
            ]
        );
    }

    #[test]
    fn the_error_does_not_repeat_a_password() {
        let peer = r#"{"spec": {"myASN": 1, "password": 73519}}"#;
        let peer: RawObject = serde_json::from_str(peer).unwrap();
        assert_eq!(
            peer.decode::<BgpPeer>().unwrap_err(),
            "spec.password: invalid type: integer, expected a string"
        );
    }
}
