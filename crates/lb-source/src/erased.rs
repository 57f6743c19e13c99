//! Puts a serde deserializer behind a trait object, so that it is compiled once instead of once for
//! every struct and field type. The YAML deserializer takes about 40 kB for each of them, and the
//! Kubernetes kinds have more than a hundred.
//!
//! The crate `erased-serde` turns a deserializer's errors into text, which loses their position.
//! Here such an error is kept aside while the visitors return, and is then handed back unchanged.

use std::{fmt, marker::PhantomData};

use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, Expected, MapAccess,
    SeqAccess, Unexpected, Visitor,
};

type Result<T, E = Error> = std::result::Result<T, E>;
type FieldOrVariantNames = &'static [&'static str];
/// A type-erased [`DeserializeSeed`]: a closure that deserializes one value, and stores it in a captured
/// variable instead of returning it.
type DynSeed<'a> = &'a mut dyn FnMut(&mut dyn DynDeserializer) -> Result<()>;

/// A wrapper that deserializes like `T`, with the same errors, but calls the deserializer through trait
/// objects to keep the binary small. `T` may contain no 128-bit integers and no enums.
pub(crate) struct Erased<T>(pub(crate) T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for Erased<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = with_erased_seed(PhantomData, |seed| SeedShim(seed).deserialize(deserializer))?;
        value
            .map(Self)
            .ok_or_else(|| de::Error::custom(NOT_ONE_VALUE_MESSAGE))
    }
}

/// The error message for a deserializer that calls a seed or a visitor never, or more than once.
const NOT_ONE_VALUE_MESSAGE: &str = "the deserializer gave no value, or more than one";

/// One `visit_*` method of serde's [`Visitor`] with its argument, as a value that can be passed to a trait
/// object.
enum VisitorCall<'a> {
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Str(&'a str),
    Bytes(&'a [u8]),
    None,
    Unit,
    Some(&'a mut dyn DynDeserializer),
    Newtype(&'a mut dyn DynDeserializer),
    Seq(&'a mut dyn DynSeq),
    Map(&'a mut dyn DynMap),
}

trait DynDeserializer {
    fn deserialize(&mut self, hint: DeserializerCall, visitor: &mut dyn DynVisitor) -> Result<()>;
}

trait DynVisitor {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    fn visit(&mut self, visit: VisitorCall<'_>) -> Result<()>;
}

trait DynSeq {
    /// Deserializes the next element of the sequence by calling `seed`. Does not call it at the end of the
    /// sequence.
    fn next_element(&mut self, seed: DynSeed<'_>) -> Result<()>;
}

trait DynMap {
    /// Deserializes the next key of the map by calling `seed`. Does not call it at the end of the map.
    fn next_key(&mut self, seed: DynSeed<'_>) -> Result<()>;
    fn next_value(&mut self, seed: DynSeed<'_>) -> Result<()>;
}

/// Defines the enum [`DeserializerCall`], with one variant for each listed method of [`Deserializer`]. Also generates
/// the code that turns a call of such a method into its variant, and the variant back into the call.
macro_rules! define_hints {
    ($($method:ident($($argument:ident: $type:ty),*)),* $(,)?) => {
        /// One `deserialize_*` method of serde's [`Deserializer`] with its arguments, as a value that can
        /// be passed to a trait object. It tells the deserializer which type is expected.
        #[allow(non_camel_case_types, reason = "each variant has the name of its method")]
        enum DeserializerCall {
            $($method($($type),*)),*
        }

        impl DeserializerCall {
            fn call_deserializer_method<'de, D: Deserializer<'de>>(
                self,
                deserializer: D,
                visitor: VisitorShim<'_>,
            ) -> Result<(), D::Error> {
                match self {
                    $(Self::$method($($argument),*) => deserializer.$method($($argument,)* visitor)),*
                }
            }
        }

        impl<'de> Deserializer<'de> for &mut dyn DynDeserializer {
            type Error = Error;

            $(fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value> {
                deserialize_with_erased_visitor(self, DeserializerCall::$method($($argument),*), visitor)
            })*
        }
    };
}

define_hints! {
    deserialize_any(), deserialize_ignored_any(), deserialize_identifier(), deserialize_bool(),
    deserialize_i8(), deserialize_i16(), deserialize_i32(), deserialize_i64(), deserialize_f32(),
    deserialize_u8(), deserialize_u16(), deserialize_u32(), deserialize_u64(), deserialize_f64(),
    deserialize_char(), deserialize_str(), deserialize_string(), deserialize_bytes(),
    deserialize_byte_buf(), deserialize_option(), deserialize_unit(), deserialize_seq(),
    deserialize_map(), deserialize_tuple(len: usize), deserialize_unit_struct(name: &'static str),
    deserialize_newtype_struct(name: &'static str),
    deserialize_tuple_struct(name: &'static str, len: usize),
    deserialize_struct(name: &'static str, fields: FieldOrVariantNames),
    deserialize_enum(name: &'static str, variants: FieldOrVariantNames),
}

// === The side that is compiled for each type of value ===

/// Wraps `seed` in a type-erased closure, and passes that to `drive`, which supplies the deserializer.
/// Returns the deserialized value, or `None` if `drive` did not call the closure.
fn with_erased_seed<'de, S: DeserializeSeed<'de>, E>(
    seed: S,
    drive: impl FnOnce(DynSeed<'_>) -> Result<(), E>,
) -> Result<Option<S::Value>, E> {
    let (mut seed, mut value) = (Some(seed), None);
    drive(&mut |deserializer| {
        value = Some(
            seed.take()
                .ok_or(Error::Protocol)?
                .deserialize(deserializer)?,
        );
        Ok(())
    })?;
    Ok(value)
}

fn deserialize_with_erased_visitor<'de, V: Visitor<'de>>(
    deserializer: &mut dyn DynDeserializer,
    hint: DeserializerCall,
    visitor: V,
) -> Result<V::Value> {
    let mut slot = ErasedVisitor {
        visitor: Some(visitor),
        value: None,
    };
    deserializer.deserialize(hint, &mut slot)?;
    slot.value.ok_or(Error::Protocol)
}

/// Adapts a serde visitor to the trait object [`DynVisitor`]. Holds the visitor until it is called, and
/// afterwards the value that it produced.
struct ErasedVisitor<'de, V: Visitor<'de>> {
    visitor: Option<V>,
    value: Option<V::Value>,
}

impl<'de, V: Visitor<'de>> DynVisitor for ErasedVisitor<'de, V> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let visitor = self.visitor.as_ref();
        visitor.map_or(Ok(()), |visitor| visitor.expecting(f))
    }

    fn visit(&mut self, visit: VisitorCall<'_>) -> Result<()> {
        let visitor = self.visitor.take().ok_or(Error::Protocol)?;
        self.value = Some(match visit {
            VisitorCall::Bool(value) => visitor.visit_bool(value),
            VisitorCall::Signed(value) => visitor.visit_i64(value),
            VisitorCall::Unsigned(value) => visitor.visit_u64(value),
            VisitorCall::Float(value) => visitor.visit_f64(value),
            VisitorCall::Str(value) => visitor.visit_str(value),
            VisitorCall::Bytes(value) => visitor.visit_bytes(value),
            VisitorCall::None => visitor.visit_none(),
            VisitorCall::Unit => visitor.visit_unit(),
            VisitorCall::Some(deserializer) => visitor.visit_some(deserializer),
            VisitorCall::Newtype(deserializer) => visitor.visit_newtype_struct(deserializer),
            VisitorCall::Seq(seq) => visitor.visit_seq(seq),
            VisitorCall::Map(map) => visitor.visit_map(map),
        }?);
        Ok(())
    }
}

impl<'de> SeqAccess<'de> for &mut dyn DynSeq {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        with_erased_seed(seed, |seed| DynSeq::next_element(*self, seed))
    }
}

impl<'de> MapAccess<'de> for &mut dyn DynMap {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        with_erased_seed(seed, |seed| DynMap::next_key(*self, seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        with_erased_seed(seed, |seed| DynMap::next_value(*self, seed))?.ok_or(Error::Protocol)
    }
}

// === The side that is compiled for each deserializer ===

/// Wraps a concrete deserializer, `SeqAccess` or `MapAccess` for use as a trait object. Stores its last
/// error, whose type cannot pass through the trait object.
struct ErrorStoringAdapter<'de, T, E> {
    inner: T,
    error: Option<E>,
    deserializer_lifetime: PhantomData<&'de ()>,
}

impl<T, E: de::Error> ErrorStoringAdapter<'_, T, E> {
    /// Wraps `inner` in an `ErrorStoringAdapter` and calls `read` with it. If `read` fails, converts its type-erased
    /// error back to the deserializer's error type `E`.
    fn wrap_and_read(inner: T, read: impl FnOnce(&mut Self) -> Result<()>) -> Result<(), E> {
        let mut source = Self {
            inner,
            error: None,
            deserializer_lifetime: PhantomData,
        };
        read(&mut source).map_err(|error| error.into_deserializer_error(source.error))
    }

    fn store_error<V>(&mut self, result: Result<V, E>) -> Result<()> {
        result.map(drop).map_err(|error| {
            self.error = Some(error);
            Error::OfSource
        })
    }
}

impl<'de, D: Deserializer<'de>> DynDeserializer for ErrorStoringAdapter<'de, Option<D>, D::Error> {
    fn deserialize(&mut self, hint: DeserializerCall, visitor: &mut dyn DynVisitor) -> Result<()> {
        let deserializer = self.inner.take().ok_or(Error::Protocol)?;
        self.store_error(hint.call_deserializer_method(deserializer, VisitorShim(visitor)))
    }
}

impl<'de, A: SeqAccess<'de>> DynSeq for ErrorStoringAdapter<'de, A, A::Error> {
    fn next_element(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_element_seed(SeedShim(seed));
        self.store_error(result)
    }
}

impl<'de, A: MapAccess<'de>> DynMap for ErrorStoringAdapter<'de, A, A::Error> {
    fn next_key(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_key_seed(SeedShim(seed));
        self.store_error(result)
    }

    fn next_value(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_value_seed(SeedShim(seed));
        self.store_error(result)
    }
}

/// Adapts a type-erased seed to [`DeserializeSeed`]. A deserializer gets no other seed type, so its generic
/// code is compiled only once.
struct SeedShim<'a>(DynSeed<'a>);

impl<'de> DeserializeSeed<'de> for SeedShim<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        ErrorStoringAdapter::wrap_and_read(Some(deserializer), |source| self.0(source))
    }
}

/// Adapts a type-erased visitor to [`Visitor`]. A deserializer gets no other visitor type, so its generic
/// code is compiled only once.
struct VisitorShim<'a>(&'a mut dyn DynVisitor);

impl VisitorShim<'_> {
    fn visit_scalar<E: de::Error>(self, visit: VisitorCall<'_>) -> Result<(), E> {
        self.0
            .visit(visit)
            .map_err(|error| error.into_deserializer_error(None))
    }
}

impl<'de> Visitor<'de> for VisitorShim<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Signed(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Unsigned(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Float(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Str(value))
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Bytes(value))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.visit_scalar(VisitorCall::None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.visit_scalar(VisitorCall::Unit)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        ErrorStoringAdapter::wrap_and_read(Some(inner), |source| {
            self.0.visit(VisitorCall::Some(source))
        })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        ErrorStoringAdapter::wrap_and_read(Some(inner), |source| {
            self.0.visit(VisitorCall::Newtype(source))
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<(), A::Error> {
        ErrorStoringAdapter::wrap_and_read(seq, |source| self.0.visit(VisitorCall::Seq(source)))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        ErrorStoringAdapter::wrap_and_read(map, |source| self.0.visit(VisitorCall::Map(source)))
    }
}

// === Errors ===

/// The error type of the type-erased deserializer. It is converted back to the concrete deserializer's
/// error type before that deserializer sees it.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
enum Error {
    /// The wrapped concrete deserializer has failed. Its own error is stored in the [`ErrorStoringAdapter`]
    /// that wraps it.
    OfSource,
    Protocol,
    OfVisitor(Box<VisitorError>),
}

/// An error that a visitor raised, stored as the [`de::Error`] constructor that it called and the
/// arguments. The call is repeated on the concrete deserializer's error type, which supplies its own
/// wording and position.
#[derive(Debug)]
enum VisitorError {
    Custom(String),
    InvalidType(OwnedUnexpected, String),
    InvalidValue(OwnedUnexpected, String),
    InvalidLength(usize, String),
    UnknownVariant(String, FieldOrVariantNames),
    UnknownField(String, FieldOrVariantNames),
    MissingField(&'static str),
}

/// An owned copy of serde's [`Unexpected`], the offending value in a type error. `Unit` and `Float` are not
/// stored as text, because serde_json words them in its own way.
#[derive(Debug)]
enum OwnedUnexpected {
    Unit,
    Float(f64),
    Other(String),
}

impl Error {
    fn into_deserializer_error<E: de::Error>(self, source_error: Option<E>) -> E {
        let Self::OfVisitor(error) = self else {
            return source_error.unwrap_or_else(|| E::custom(NOT_ONE_VALUE_MESSAGE));
        };
        match *error {
            VisitorError::Custom(message) => E::custom(message),
            VisitorError::InvalidType(found, expected) => {
                E::invalid_type(found.as_unexpected(), &expected.as_str())
            }
            VisitorError::InvalidValue(found, expected) => {
                E::invalid_value(found.as_unexpected(), &expected.as_str())
            }
            VisitorError::InvalidLength(len, expected) => {
                E::invalid_length(len, &expected.as_str())
            }
            VisitorError::UnknownVariant(name, known) => E::unknown_variant(&name, known),
            VisitorError::UnknownField(name, known) => E::unknown_field(&name, known),
            VisitorError::MissingField(name) => E::missing_field(name),
        }
    }
}

impl From<VisitorError> for Error {
    fn from(error: VisitorError) -> Self {
        Self::OfVisitor(Box::new(error))
    }
}

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        VisitorError::Custom(message.to_string()).into()
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        VisitorError::InvalidType(OwnedUnexpected::new(found), expected.to_string()).into()
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        VisitorError::InvalidValue(OwnedUnexpected::new(found), expected.to_string()).into()
    }

    fn invalid_length(len: usize, expected: &dyn Expected) -> Self {
        VisitorError::InvalidLength(len, expected.to_string()).into()
    }

    fn unknown_variant(name: &str, known: FieldOrVariantNames) -> Self {
        VisitorError::UnknownVariant(name.to_owned(), known).into()
    }

    fn unknown_field(name: &str, known: FieldOrVariantNames) -> Self {
        VisitorError::UnknownField(name.to_owned(), known).into()
    }

    fn missing_field(name: &'static str) -> Self {
        VisitorError::MissingField(name).into()
    }
}

impl OwnedUnexpected {
    fn new(found: Unexpected<'_>) -> Self {
        match found {
            Unexpected::Unit => Self::Unit,
            Unexpected::Float(value) => Self::Float(value),
            other => Self::Other(other.to_string()),
        }
    }

    fn as_unexpected(&self) -> Unexpected<'_> {
        match self {
            Self::Unit => Unexpected::Unit,
            Self::Float(value) => Unexpected::Float(*value),
            Self::Other(text) => Unexpected::Other(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::{
        ByteString,
        apimachinery::pkg::{apis::meta::v1::Time, util::intstr::IntOrString},
    };
    use proptest::prelude::*;
    use serde_json::Value;
    use serde_saphyr::Spanned;

    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code, reason = "the test compares the fields through `Debug`")]
    struct Sample {
        name: String,
        port: Option<u16>,
        target: Option<IntOrString>,
        time: Option<Time>,
        data: Option<ByteString>,
        pair: Option<(bool, f64)>,
        labels: Option<BTreeMap<String, Spanned<String>>>,
        items: Option<Vec<Sample>>,
    }

    fn document_strategy() -> impl Strategy<Value = String> {
        let scalar = "80|-1|70000|1\\.5|true|null|x|'7'|eA==|2026-01-01T00:00:00Z|&a 1|\\*a|\
                      \\[true, 1\\]|\\[true\\]|\\{a: b\\}";
        let mapping = |value: BoxedStrategy<String>| {
            let key = "name|port|target|time|data|pair|labels|items|other";
            prop::collection::vec((key, value), 0..3).prop_map(|fields| {
                let fields = fields
                    .iter()
                    .map(|(key, value)| format!(",\n {key}: {value}"));
                format!("{{name: n{}}}", fields.collect::<String>())
            })
        };
        let list = mapping(scalar.boxed()).prop_map(|item| format!("[{item}, {{}}]"));
        mapping(prop_oneof![4 => scalar, 1 => list].boxed())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]

        #[test]
        fn values_and_errors_equal_those_of_direct_deserialization(text in document_strategy()) {
            let erased = serde_saphyr::from_str(&text).map(|Erased::<Sample>(sample)| sample);
            let direct = serde_saphyr::from_str::<Sample>(&text);
            prop_assert_eq!(format!("{erased:?}"), format!("{direct:?}"));
            if let Ok(json) = serde_saphyr::from_str::<Value>(&text) {
                let erased = Erased::<Sample>::deserialize(&json).map(|erased| erased.0);
                let direct = Sample::deserialize(&json);
                prop_assert_eq!(format!("{erased:?}"), format!("{direct:?}"));
            }
        }
    }
}
