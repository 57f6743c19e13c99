//! Decodes the objects of a list or watch one by one, so that an object that does not fit its Rust
//! type fails alone. A CRD may allow more than the type does.
//!
//! kube's `DeserializeGuard` copies each object twice, and still fails the whole list if the
//! metadata is odd or a value is nested too deeply.

use std::{borrow::Cow, fmt};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::{erased::Erased, redact};

/// The maximum nesting depth of decoded JSON. Deeper values are skipped: Naru reads no field that deep, and
/// serde_json fails at 128 levels unless it skips them.
const MAX_DEPTH: usize = 64;

/// An object from the API server, or the reason why it is not a valid `K`.
#[derive(Clone, Debug)]
pub(super) struct Decoded<K>(pub(super) Result<K, Box<UndecodableObject>>);

/// An object that does not fit its Rust type.
#[derive(Clone, Debug)]
pub(super) struct UndecodableObject {
    /// The object's name, namespace and resource version.
    pub(super) metadata: ObjectMeta,
    /// The error message: the path of the field that cannot be decoded, and the cause.
    pub(super) error: String,
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Decoded<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = ShallowValue(MAX_DEPTH).deserialize(deserializer)?;
        // Tracking the path is slower, so only a failed object is decoded with it.
        let object = K::deserialize(&json)
            .or_else(|_| serde_path_to_error::deserialize(&json).map(|Erased(object)| object));
        Ok(Self(object.map_err(|error| {
            let field = |name: &str| json["metadata"][name].as_str().map(str::to_owned);
            let cause = redact::redact_decode_error(error.inner().to_string(), &json.to_string());
            Box::new(UndecodableObject {
                metadata: ObjectMeta {
                    name: field("name"),
                    namespace: field("namespace"),
                    resource_version: field("resourceVersion"),
                    ..ObjectMeta::default()
                },
                error: format!("{}: {cause}", error.path()),
            })
        })))
    }
}

impl<K: Resource> Resource for Decoded<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic_type)
    }

    fn group(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic_type)
    }

    fn version(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic_type)
    }

    fn plural(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic_type)
    }

    fn meta(&self) -> &ObjectMeta {
        self.0
            .as_ref()
            .map_or_else(|object| &object.metadata, K::meta)
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0
            .as_mut()
            .map_or_else(|object| &mut object.metadata, K::meta_mut)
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
        let list: ObjectList<Decoded<Service>> = serde_json::from_str(&list).unwrap();
        let outcomes = list.iter().map(|object| {
            let error = object.0.as_ref().err();
            let field = error.and_then(|object| object.error.split(':').next());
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
        let Decoded::<BgpPeer>(peer) = serde_json::from_str(peer).unwrap();
        assert_eq!(
            peer.unwrap_err().error,
            "spec.password: invalid type: integer, expected a string"
        );
    }
}
