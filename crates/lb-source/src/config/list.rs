//! Deserializes the lists of the configuration file, in which a single value may stand for a list
//! of one.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{
        self, IntoDeserializer, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use serde_saphyr::Spanned;

/// The elements of a YAML list, each with its line and column in the file.
pub(super) type SpannedElements<T> = Vec<Spanned<T>>;

/// A YAML list with its line and column in the file. `T` must not be a [`Spanned`] itself.
pub(super) struct List<T>(pub(super) Spanned<SpannedElements<T>>);

enum OneOrMany<T> {
    One(T),
    Many(SpannedElements<T>),
}

struct OneOrManyVisitor<T>(PhantomData<T>);

/// Deserializes a YAML list, or a single value as a list of one. Each element keeps its position in the
/// file, for error messages.
pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<SpannedElements<T>, D::Error> {
    Ok(deserialize_spanned(deserializer)?.value)
}

/// Deserializes a field as [`deserialize`] does, so that an empty list differs from an absent field.
pub(super) fn deserialize_as_some<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<SpannedElements<T>>, D::Error> {
    deserialize(deserializer).map(Some)
}

/// Deserializes a YAML list, or a single value as a list of one, with the position in the file of each
/// element and of the list itself. An error about an empty list needs the latter.
pub(super) fn deserialize_spanned<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Spanned<SpannedElements<T>>, D::Error> {
    let Spanned {
        value,
        referenced,
        defined,
    } = Spanned::deserialize(deserializer)?;
    let elements = match value {
        OneOrMany::One(value) => vec![Spanned::new(value, referenced, defined)],
        OneOrMany::Many(elements) => elements,
    };
    Ok(Spanned::new(elements, referenced, defined))
}

impl<T> List<T> {
    pub(super) fn into_values(self) -> Vec<T> {
        let elements = self.0.value.into_iter();
        elements.map(|element| element.value).collect()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.value.iter().map(|element| &element.value)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_spanned(deserializer).map(Self)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OneOrMany<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OneOrManyVisitor(PhantomData))
    }
}

// A field without a value is no empty list, because a file that is being written may end there.
impl<'de, T: Deserialize<'de>> Visitor<'de> for OneOrManyVisitor<T> {
    type Value = OneOrMany<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value or a list of values")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        T::deserialize(text.into_deserializer()).map(OneOrMany::One)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Self::Value, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(OneOrMany::One)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(OneOrMany::Many)
    }
}
