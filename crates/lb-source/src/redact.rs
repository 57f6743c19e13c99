//! Keeps BGP passwords out of the error messages about YAML or JSON that cannot be deserialized.
//!
//! The password cannot be located in such a document: a typo can turn it into a key, a tag or a part of
//! another value. If a document may hold a password, error messages therefore quote none of its values.

/// Substrings that mark a YAML or JSON document as possibly holding a BGP password. Every document with
/// a password normally contains several of them, so it is still recognized if one is misspelled.
const PASSWORD_DOCUMENT_MARKERS: [&str; 7] = [
    "passw",
    "secret",
    "basic-auth",
    "bgp",
    "asn",
    "peer",
    "routers",
];

/// The deserializer's error messages that quote a mapping key, each as the text before and after the key.
const MESSAGES_QUOTING_A_KEY: [(&str, &str); 2] = [
    ("unknown field `", "`, expected"),
    ("duplicate mapping key `", "` is not allowed"),
];

/// Returns whether the text of a document may hold a password, so that no message may quote it.
pub(crate) fn may_hold_password(document: &str) -> bool {
    let document = document.to_ascii_lowercase();
    PASSWORD_DOCUMENT_MARKERS
        .iter()
        .any(|word| document.contains(word))
}

/// Removes the quoted input from a deserializer's error message, if `document` may hold a password.
/// Keeps the names of fields.
pub(crate) fn redact_decode_error(message: String, document: &str) -> String {
    if !may_hold_password(document) || message.starts_with("missing field `") {
        return message;
    }
    for (prefix, suffix) in MESSAGES_QUOTING_A_KEY {
        let rest = message.strip_prefix(prefix);
        if let Some((key, rest)) = rest.and_then(|rest| rest.rsplit_once(suffix)) {
            let key = if is_field_name(key, document) {
                key
            } else {
                "…"
            };
            return format!("{prefix}{key}{suffix}{rest}");
        }
    }
    // For example: invalid type: string "…", expected a sequence
    if let Some((found, expected)) = message.rsplit_once(", expected ")
        && let Some((kind_of_value, _)) = found.split_once(['`', '"'])
    {
        return format!("{}, expected {expected}", kind_of_value.trim_end());
    }
    // The base64 decoder of a Secret's `data` names the offending byte.
    if message.starts_with("Invalid ") && message.contains("symbol") {
        return "a value is not valid base64".to_owned();
    }
    let first_to_last_quote = message.split_once('`').and_then(|(before, rest)| {
        let (_, after) = rest.rsplit_once('`')?;
        Some(format!("{before}`…`{after}"))
    });
    first_to_last_quote.unwrap_or(message)
}

/// Returns whether `key` is a single word that `document` uses as a mapping key with a value, so that an
/// error message may safely quote it. A typo can turn a password into a key without a value, as in
/// `{password:abc}` or `{password: abc,def}`.
fn is_field_name(key: &str, document: &str) -> bool {
    let is_word = key
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
    let is_followed_by = |separator: &&str| document.contains(&format!("{key}{separator}"));
    is_word && [": ", ":\n", ":\r", "\":"].iter().any(is_followed_by)
}
