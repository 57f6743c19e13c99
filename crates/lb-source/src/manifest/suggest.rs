//! What was probably meant, where a file says nearly what Kubernetes reads.

use std::fmt;

use serde_json::Value;

/// The kinds that naru reads, and those that are gone by now, with the versions that they have.
const KINDS: [(&str, &str); 11] = [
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

/// What `version` and `kind` are probably to be, which together are none that naru knows. Another
/// group may well have a kind of the same name.
pub(super) fn kind(version: &str, kind: &str) -> Option<(&'static str, &'static str)> {
    let found = KINDS.iter().filter(|(_, known)| is_near(kind, known));
    let mut found = found.filter(|(known, _)| group(version).eq_ignore_ascii_case(group(known)));
    let (known, name) = found.next()?;
    (version != *known || kind != *name).then_some((*known, *name))
}

fn group(version: &str) -> &str {
    version.split_once('/').map_or("", |(group, _)| group)
}

/// Whether one is a slip of the other: by case, or by one letter in four.
fn is_near(text: &str, known: &str) -> bool {
    // Letters as wide as Chinese ones, by their place behind `！`.
    let narrow = |c: char| match c {
        '！'..='～' => char::from_u32(c as u32 - '！' as u32 + '!' as u32).unwrap_or(c),
        _ => c,
    };
    let text: String = text.chars().map(narrow).collect();
    let (text, known) = (text.to_lowercase(), known.to_lowercase());
    strsim::damerau_levenshtein(&text, &known) * 4 <= known.len()
}

/// Where a value stands in an object. It becomes text only where there is something to say.
#[derive(Clone, Copy)]
pub(super) enum Path<'a> {
    /// It is the object itself.
    Top,
    /// It is a field of another value.
    Field(&'a Path<'a>, &'a str),
    /// It is an item of a list.
    Item(&'a Path<'a>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Top => Ok(()),
            Self::Field(Self::Top, key) => f.write_str(key),
            Self::Field(parent, key) => write!(f, "{parent}.{key}"),
            Self::Item(list, n) => write!(f, "{list}[{n}]"),
        }
    }
}

/// A field of an object whose value stands in typographic quotes, as a text program writes them, and
/// that value. What is meant for people may.
pub(super) fn quoted(value: &Value, path: Path<'_>) -> Option<(String, String)> {
    const QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '‚'];
    match value {
        Value::String(text) => text
            .starts_with(QUOTES)
            .then(|| (path.to_string(), text.clone())),
        Value::Array(items) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(n, it)| quoted(it, Path::Item(&path, n)))
        }
        Value::Object(fields) => fields.iter().find_map(|(key, value)| {
            let path = Path::Field(&path, key);
            if key.starts_with(QUOTES) {
                return Some((path.to_string(), key.clone()));
            }
            let for_people = ["annotations", "data"].contains(&key.as_str());
            quoted(value, path).filter(|_| !for_people)
        }),
        _ => None,
    }
}

/// Whether a text is the template of a manifest, as Helm and others have it.
pub(super) fn is_template(text: &str) -> bool {
    text.split_once("{{")
        .is_some_and(|(_, rest)| rest.contains("}}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_known_and_kinds_of_others_are_not_taken_for_slips() {
        let slice = ("discovery.k8s.io/v1", "EndpointSlice");
        for (version, name, meant) in [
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
            assert_eq!(kind(version, name), meant, "{version} {name}");
        }
    }
}
