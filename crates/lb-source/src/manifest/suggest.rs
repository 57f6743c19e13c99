//! Detects common mistakes in manifests: misspelled kinds, typographic quotes and unrendered
//! templates.

use std::fmt;

use serde_json::Value;

/// The `apiVersion` and `kind` pairs that are suggested as corrections for a misspelled kind.
const KNOWN_KINDS: [(&str, &str); 11] = [
    ("v1", "Service"),
    ("v1", "Endpoints"),
    ("v1", "Node"),
    ("v1", "Namespace"),
    ("v1", "ConfigMap"),
    ("v1", "List"),
    ("discovery.k8s.io/v1", "EndpointSlice"),
    ("metallb.io/v1beta1", "IPAddressPool"),
    ("metallb.io/v1beta1", "L2Advertisement"),
    ("metallb.io/v1beta1", "BGPAdvertisement"),
    ("metallb.io/v1beta2", "BGPPeer"),
];

/// Suggests the known `apiVersion` and `kind` that an unknown pair is probably a misspelling of.
/// Considers only the same API group, because other groups may reuse a kind's name.
pub(super) fn suggest_kind(version: &str, kind: &str) -> Option<(&'static str, &'static str)> {
    let found = KNOWN_KINDS
        .iter()
        .filter(|(_, known)| is_likely_misspelling_of(kind, known));
    let mut found =
        found.filter(|(known, _)| api_group(version).eq_ignore_ascii_case(api_group(known)));
    let (known, name) = found.next()?;
    (version != *known || kind != *name).then_some((*known, *name))
}

fn api_group(version: &str) -> &str {
    version.split_once('/').map_or("", |(group, _)| group)
}

/// Returns whether `text` differs from `known` only in case, or by at most one edit per four
/// letters.
fn is_likely_misspelling_of(text: &str, known: &str) -> bool {
    // Map full-width (CJK) characters to ASCII, using their offset from `！`.
    let to_ascii = |c: char| match c {
        '！'..='～' => char::from_u32(c as u32 - '！' as u32 + '!' as u32).unwrap_or(c),
        _ => c,
    };
    let text: String = text.chars().map(to_ascii).collect();
    let (text, known) = (text.to_lowercase(), known.to_lowercase());
    strsim::damerau_levenshtein(&text, &known) * 4 <= known.len()
}

/// The path of a value within an object, such as `spec.ports[0]`. It is formatted only when a
/// diagnostic needs it.
#[derive(Clone, Copy)]
pub(super) enum FieldPath<'a> {
    /// The root of the object.
    Root,
    /// A named field of the parent value.
    Field(&'a FieldPath<'a>, &'a str),
    /// An element of the parent list, by index.
    Item(&'a FieldPath<'a>, usize),
}

impl fmt::Display for FieldPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, key) => f.write_str(key),
            Self::Field(parent, key) => write!(f, "{parent}.{key}"),
            Self::Item(list, n) => write!(f, "{list}[{n}]"),
        }
    }
}

/// Finds a key or value that starts with a typographic quote, as word processors insert them, and
/// returns its path and text. Skips annotations and `data`, which may hold free text.
pub(super) fn find_typographic_quotes(
    value: &Value,
    path: FieldPath<'_>,
) -> Option<(String, String)> {
    const QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '‚'];
    match value {
        Value::String(text) => text
            .starts_with(QUOTES)
            .then(|| (path.to_string(), text.clone())),
        Value::Array(items) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(n, item)| find_typographic_quotes(item, FieldPath::Item(&path, n)))
        }
        Value::Object(fields) => fields.iter().find_map(|(key, value)| {
            let path = FieldPath::Field(&path, key);
            if key.starts_with(QUOTES) {
                return Some((path.to_string(), key.clone()));
            }
            let is_free_text = ["annotations", "data"].contains(&key.as_str());
            find_typographic_quotes(value, path).filter(|_| !is_free_text)
        }),
        _ => None,
    }
}

/// Returns whether the text contains `{{ … }}`, like an unrendered Helm template.
pub(super) fn has_unrendered_template_syntax(text: &str) -> bool {
    text.split_once("{{")
        .is_some_and(|(_, rest)| rest.contains("}}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_kinds_get_a_suggestion_but_unrelated_kinds_do_not() {
        let slice = ("discovery.k8s.io/v1", "EndpointSlice");
        for (version, name, suggestion) in [
            ("discovery.k8s.io/v1", "EndpointSlices", Some(slice)),
            ("v1", "service", Some(("v1", "Service"))),
            ("V1", "Service", Some(("v1", "Service"))),
            ("v1", "Ｓｅｒｖｉｃｅ", Some(("v1", "Service"))),
            ("v1", "Endpoint", Some(("v1", "Endpoints"))),
            (
                "metallb.io/v1beta1",
                "IpAddressPool",
                Some(("metallb.io/v1beta1", "IPAddressPool")),
            ),
            ("serving.knative.dev/v1", "Service", None),
            ("v1", "ServiceAccount", None),
            ("v1", "Pod", None),
            ("v1", "Secret", None),
            ("v1", "Event", None),
        ] {
            assert_eq!(suggest_kind(version, name), suggestion, "{version} {name}");
        }
    }
}
