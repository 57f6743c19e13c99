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
type Names = &'static [&'static str];
/// A [`DeserializeSeed`] that stores its value itself.
type DynSeed<'a> = &'a mut dyn FnMut(&mut dyn DynDeserializer) -> Result<()>;

/// Deserializes like `T`, with the same errors, but through trait objects. `T` may contain no
/// 128-bit integers and no enums.
pub(crate) struct Erased<T>(pub(crate) T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for Erased<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = run_seed(PhantomData, |seed| SeedShim(seed).deserialize(deserializer))?;
        value.map(Self).ok_or_else(|| de::Error::custom(PROTOCOL))
    }
}

/// The message for a deserializer that does not call a seed or a visitor exactly once.
const PROTOCOL: &str = "the deserializer gave no value, or more than one";

/// A call of a [`Visitor`] method.
enum Visit<'a> {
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
    fn deserialize(&mut self, hint: Hint, visitor: &mut dyn DynVisitor) -> Result<()>;
}

trait DynVisitor {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    fn visit(&mut self, visit: Visit<'_>) -> Result<()>;
}

trait DynSeq {
    /// Calls `seed` with the next element, if there is one.
    fn next_element(&mut self, seed: DynSeed<'_>) -> Result<()>;
}

trait DynMap {
    /// Calls `seed` with the next key, if there is one.
    fn next_key(&mut self, seed: DynSeed<'_>) -> Result<()>;
    fn next_value(&mut self, seed: DynSeed<'_>) -> Result<()>;
}

/// Defines [`Hint`] and both conversions between it and the methods of [`Deserializer`].
macro_rules! define_hints {
    ($($method:ident($($argument:ident: $type:ty),*)),* $(,)?) => {
        /// A call of a [`Deserializer`] method.
        #[allow(non_camel_case_types, reason = "each variant has the name of its method")]
        enum Hint {
            $($method($($type),*)),*
        }

        impl Hint {
            fn call<'de, D: Deserializer<'de>>(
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
                run_visitor(self, Hint::$method($($argument),*), visitor)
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
    deserialize_struct(name: &'static str, fields: Names),
    deserialize_enum(name: &'static str, variants: Names),
}

// === The side that is compiled for each type of value ===

/// Passes `seed` to `drive` as a trait object. Returns its value, if `drive` has called it.
fn run_seed<'de, S: DeserializeSeed<'de>, E>(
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

fn run_visitor<'de, V: Visitor<'de>>(
    deserializer: &mut dyn DynDeserializer,
    hint: Hint,
    visitor: V,
) -> Result<V::Value> {
    let mut slot = VisitorSlot {
        visitor: Some(visitor),
        value: None,
    };
    deserializer.deserialize(hint, &mut slot)?;
    slot.value.ok_or(Error::Protocol)
}

/// A visitor until it is called, and then its value.
struct VisitorSlot<'de, V: Visitor<'de>> {
    visitor: Option<V>,
    value: Option<V::Value>,
}

impl<'de, V: Visitor<'de>> DynVisitor for VisitorSlot<'de, V> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let visitor = self.visitor.as_ref();
        visitor.map_or(Ok(()), |visitor| visitor.expecting(f))
    }

    fn visit(&mut self, visit: Visit<'_>) -> Result<()> {
        let visitor = self.visitor.take().ok_or(Error::Protocol)?;
        self.value = Some(match visit {
            Visit::Bool(value) => visitor.visit_bool(value),
            Visit::Signed(value) => visitor.visit_i64(value),
            Visit::Unsigned(value) => visitor.visit_u64(value),
            Visit::Float(value) => visitor.visit_f64(value),
            Visit::Str(value) => visitor.visit_str(value),
            Visit::Bytes(value) => visitor.visit_bytes(value),
            Visit::None => visitor.visit_none(),
            Visit::Unit => visitor.visit_unit(),
            Visit::Some(deserializer) => visitor.visit_some(deserializer),
            Visit::Newtype(deserializer) => visitor.visit_newtype_struct(deserializer),
            Visit::Seq(seq) => visitor.visit_seq(seq),
            Visit::Map(map) => visitor.visit_map(map),
        }?);
        Ok(())
    }
}

impl<'de> SeqAccess<'de> for &mut dyn DynSeq {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        run_seed(seed, |seed| DynSeq::next_element(*self, seed))
    }
}

impl<'de> MapAccess<'de> for &mut dyn DynMap {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        run_seed(seed, |seed| DynMap::next_key(*self, seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        run_seed(seed, |seed| DynMap::next_value(*self, seed))?.ok_or(Error::Protocol)
    }
}

// === The side that is compiled for each deserializer ===

/// A deserializer or one of its accessors, with the last error that it returned.
struct Source<'de, T, E> {
    inner: T,
    error: Option<E>,
    input: PhantomData<&'de ()>,
}

impl<T, E: de::Error> Source<'_, T, E> {
    /// Lends `inner` to `read`, and converts the outcome back to the deserializer's error type.
    fn lend(inner: T, read: impl FnOnce(&mut Self) -> Result<()>) -> Result<(), E> {
        let mut source = Self {
            inner,
            error: None,
            input: PhantomData,
        };
        read(&mut source).map_err(|error| error.restore(source.error))
    }

    fn keep_error<V>(&mut self, result: Result<V, E>) -> Result<()> {
        result.map(drop).map_err(|error| {
            self.error = Some(error);
            Error::OfSource
        })
    }
}

impl<'de, D: Deserializer<'de>> DynDeserializer for Source<'de, Option<D>, D::Error> {
    fn deserialize(&mut self, hint: Hint, visitor: &mut dyn DynVisitor) -> Result<()> {
        let deserializer = self.inner.take().ok_or(Error::Protocol)?;
        self.keep_error(hint.call(deserializer, VisitorShim(visitor)))
    }
}

impl<'de, A: SeqAccess<'de>> DynSeq for Source<'de, A, A::Error> {
    fn next_element(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_element_seed(SeedShim(seed));
        self.keep_error(result)
    }
}

impl<'de, A: MapAccess<'de>> DynMap for Source<'de, A, A::Error> {
    fn next_key(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_key_seed(SeedShim(seed));
        self.keep_error(result)
    }

    fn next_value(&mut self, seed: DynSeed<'_>) -> Result<()> {
        let result = self.inner.next_value_seed(SeedShim(seed));
        self.keep_error(result)
    }
}

/// The only seed type that a deserializer gets.
struct SeedShim<'a>(DynSeed<'a>);

impl<'de> DeserializeSeed<'de> for SeedShim<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        Source::lend(Some(deserializer), |source| self.0(source))
    }
}

/// The only visitor type that a deserializer gets.
struct VisitorShim<'a>(&'a mut dyn DynVisitor);

impl VisitorShim<'_> {
    fn visit_scalar<E: de::Error>(self, visit: Visit<'_>) -> Result<(), E> {
        self.0.visit(visit).map_err(|error| error.restore(None))
    }
}

impl<'de> Visitor<'de> for VisitorShim<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.visit_scalar(Visit::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.visit_scalar(Visit::Signed(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.visit_scalar(Visit::Unsigned(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.visit_scalar(Visit::Float(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.visit_scalar(Visit::Str(value))
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<(), E> {
        self.visit_scalar(Visit::Bytes(value))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.visit_scalar(Visit::None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.visit_scalar(Visit::Unit)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        Source::lend(Some(inner), |source| self.0.visit(Visit::Some(source)))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<(), D::Error> {
        Source::lend(Some(inner), |source| self.0.visit(Visit::Newtype(source)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<(), A::Error> {
        Source::lend(seq, |source| self.0.visit(Visit::Seq(source)))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        Source::lend(map, |source| self.0.visit(Visit::Map(source)))
    }
}

// === Errors ===

/// An error on its way from a visitor to the deserializer.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
enum Error {
    /// The deserializer has failed, and its [`Source`] holds the error.
    OfSource,
    Protocol,
    OfVisitor(Box<VisitorError>),
}

/// A call of a constructor of [`de::Error`], which deserializers word and locate in their own way.
#[derive(Debug)]
enum VisitorError {
    Custom(String),
    InvalidType(Found, String),
    InvalidValue(Found, String),
    InvalidLength(usize, String),
    UnknownVariant(String, Names),
    UnknownField(String, Names),
    MissingField(&'static str),
}

/// An owned [`Unexpected`]. serde_json has its own words for the first two variants.
#[derive(Debug)]
enum Found {
    Unit,
    Float(f64),
    Other(String),
}

impl Error {
    fn restore<E: de::Error>(self, source_error: Option<E>) -> E {
        let Self::OfVisitor(error) = self else {
            return source_error.unwrap_or_else(|| E::custom(PROTOCOL));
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
        VisitorError::InvalidType(Found::new(found), expected.to_string()).into()
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        VisitorError::InvalidValue(Found::new(found), expected.to_string()).into()
    }

    fn invalid_length(len: usize, expected: &dyn Expected) -> Self {
        VisitorError::InvalidLength(len, expected.to_string()).into()
    }

    fn unknown_variant(name: &str, known: Names) -> Self {
        VisitorError::UnknownVariant(name.to_owned(), known).into()
    }

    fn unknown_field(name: &str, known: Names) -> Self {
        VisitorError::UnknownField(name.to_owned(), known).into()
    }

    fn missing_field(name: &'static str) -> Self {
        VisitorError::MissingField(name).into()
    }
}

impl Found {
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
