//! A fast parser for YAML in simple block style, as `kubectl get -o yaml` and most generators write it.
//! With the full parser alone, an agent with 10,000 manifests takes 1.3 times as long to start.
//!
//! A document with any other syntax, or with a scalar whose type is not obvious, is left to the full
//! parser, which also reports all errors.

use serde_json::{Map, Value};

/// The maximum nesting depth that this fast parser accepts. It is below the full YAML parser's limit.
const MAX_DEPTH: usize = 24;
/// The maximum length of a mapping key that this fast parser accepts. It is below the full YAML parser's
/// limit.
const MAX_KEY_LEN: usize = 512;

/// Unquoted words that some version of YAML reads as a boolean, null or number. They are compared without
/// regard to case.
const RESERVED_WORDS: [&str; 12] = [
    "y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "infinity", "nan",
];

/// A line that is neither blank nor a comment.
#[derive(Clone, Copy)]
struct Line<'a> {
    indent: usize,
    content: &'a str,
}

/// The lines that have not been parsed yet, last line first.
struct Lines<'a>(Vec<Line<'a>>);

/// Parses a YAML document in simple block style, with the same result as the full YAML parser. Returns
/// `None` if the document is invalid or uses any other syntax; the caller must then use the full parser.
pub(super) fn parse_simple_document(text: &str) -> Option<Value> {
    let is_simple = |byte| matches!(byte, b' '..=b'~' | b'\n');
    text.bytes().all(is_simple).then_some(())?;
    let text = text.strip_prefix("---\n").unwrap_or(text);
    let lines = text.rsplit('\n').filter_map(|line| {
        let indent = line.bytes().position(|byte| byte != b' ')?;
        let content = &line[indent..];
        (!content.starts_with('#')).then_some(Line { indent, content })
    });
    let mut lines = Lines(lines.collect());
    lines.0.last().filter(|first| first.indent == 0)?;
    let value = lines.parse_mapping(0, 0)?;
    // A line that is left over has an indentation that fits no collection.
    lines.0.is_empty().then_some(value)
}

impl Lines<'_> {
    fn parse_mapping(&mut self, indent: usize, depth: usize) -> Option<Value> {
        (depth < MAX_DEPTH).then_some(())?;
        let mut fields = Map::new();
        while let Some(line) = self.0.pop_if(|line| line.indent == indent) {
            let (key, rest) = split_key_and_value(line.content)?;
            let value = match rest {
                "" => self.parse_nested_value(indent, depth + 1)?,
                scalar => parse_scalar(scalar)?,
            };
            if fields.insert(key.to_owned(), value).is_some() {
                return None;
            }
        }
        Some(Value::Object(fields))
    }

    /// Parses the value below a key that has the indentation `key_indent`.
    fn parse_nested_value(&mut self, key_indent: usize, depth: usize) -> Option<Value> {
        match self.0.last() {
            Some(next) if next.indent >= key_indent && next.is_list_item() => {
                self.parse_list(next.indent, depth)
            }
            Some(next) if next.indent > key_indent => self.parse_mapping(next.indent, depth),
            _ => Some(Value::Null),
        }
    }

    fn parse_list(&mut self, indent: usize, depth: usize) -> Option<Value> {
        let mut items = Vec::new();
        let is_item = |line: &mut Line<'_>| line.indent == indent && line.is_list_item();
        while let Some(line) = self.0.pop_if(is_item) {
            let (indent, content) = (indent + 2, &line.content[2..]);
            items.push(match split_key_and_value(content) {
                Some(_) => {
                    self.0.push(Line { indent, content });
                    self.parse_mapping(indent, depth + 1)?
                }
                None => parse_scalar(content)?,
            });
        }
        Some(Value::Array(items))
    }
}

impl Line<'_> {
    fn is_list_item(&self) -> bool {
        self.content.starts_with("- ")
    }
}

/// Splits `key: value` or `key:` into the key and the text of the value.
fn split_key_and_value(content: &str) -> Option<(&str, &str)> {
    let colon = content.bytes().position(|byte| byte == b':')?;
    let (key, value) = match content.split_at(colon) {
        (key, ":") => (key, ""),
        (key, rest) => (key, rest.strip_prefix(": ")?),
    };
    (key.len() <= MAX_KEY_LEN && is_plain_string(key)).then_some((key, value))
}

fn parse_scalar(text: &str) -> Option<Value> {
    match text.as_bytes() {
        b"true" => Some(Value::Bool(true)),
        b"false" => Some(Value::Bool(false)),
        b"null" => Some(Value::Null),
        b"[]" => Some(Value::Array(Vec::new())),
        b"{}" => Some(Value::Object(Map::new())),
        [quote @ (b'"' | b'\''), inner @ .., last] if last == quote => {
            let has_escape = inner.iter().any(|byte| byte == quote || *byte == b'\\');
            (!has_escape).then(|| text[1..text.len() - 1].into())
        }
        _ if is_plain_string(text) => Some(text.into()),
        b"0" | [b'1'..=b'9', ..] => text.parse::<u64>().ok().map(Value::from),
        _ => None,
    }
}

/// Returns whether YAML is certain to read the unquoted `text` as a string. Text that starts with a digit
/// qualifies only if it has `.`, `-` or `:` more than once, like an IP address or a UUID and unlike a
/// number.
fn is_plain_string(text: &str) -> bool {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'..=b'/' | b':');
    let repeats = |separator: &u8| text.bytes().filter(|byte| byte == separator).count() > 1;
    let is_reserved = |word: &&str| text.eq_ignore_ascii_case(word);
    let is_string = match text.bytes().next() {
        Some(b'0'..=b'9') => b".-:".iter().any(repeats),
        Some(b'a'..=b'z' | b'A'..=b'Z') => !RESERVED_WORDS.iter().any(is_reserved),
        _ => false,
    };
    is_string && text.bytes().all(is_allowed) && !text.ends_with(':')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::yaml;

    const SLICE: &str = "\
---
# A comment.
addressType: IPv4
endpoints:
- addresses:
  - 10.0.0.1
  - 2001:db8::1

  conditions:
    ready: true
  hints: {}
  zone:
metadata:
  creationTimestamp: \"2026-01-01T00:00:00Z\"
  labels:
    kubernetes.io/service-name: web
  uid: 3f2a0c1e-9b1d-4c55-8a00-0123456789ab
ports:
  - name: ''
    port: 80
";

    const SCALAR: &str = "[-+0-9._:eExob]{1,7}|[0-9]{18,21}|[a-c:#/ '\"\\\\,&*!|-]{0,5}|\"[a :#'\\\\\"]{0,4}\"|\
                          '[a :#'\\\\\"]{0,4}'|(?i-u:y|no|on|true|null|inf|nan|\\.inf)|~|<<|\\[\\]|\\{\\}";

    fn assert_agrees_with_full_parser(text: &str) {
        if let Some(value) = parse_simple_document(text) {
            assert_eq!(yaml::parse(text, 1).ok(), Some(value), "{text}");
        }
    }

    #[test]
    fn the_output_of_kubectl_takes_the_fast_path() {
        assert!(parse_simple_document(SLICE).is_some());
        assert_agrees_with_full_parser(SLICE);
    }

    #[test]
    fn deep_nesting_and_long_keys_agree_with_the_full_parser() {
        for depth in 1..100 {
            let lines = |line: &str| -> String {
                let indents = (0..depth).map(|level| "  ".repeat(level));
                indents.map(|indent| indent + line).collect()
            };
            assert_agrees_with_full_parser(&lines("a:\n"));
            assert_agrees_with_full_parser(&format!("a:\n{}", lines("- a:\n")));
            assert_agrees_with_full_parser(&format!("{}: 1\n", "a".repeat(16 * depth)));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2048))]

        #[test]
        fn scalars_agree_with_the_full_parser(scalar in SCALAR) {
            assert_agrees_with_full_parser(&format!("a: {scalar}\n"));
            assert_agrees_with_full_parser(&format!("a:\n- {scalar}"));
            assert_agrees_with_full_parser(&format!("{scalar}: a\n"));
        }

        #[test]
        fn edited_documents_agree_with_the_full_parser(
            edits in prop::collection::vec(
                (any::<prop::sample::Index>(), " {0,5}(- )?( |#|a|[ab]:|a: |a: b|---|-)?", any::<bool>()),
                1..3,
            ),
        ) {
            let mut lines: Vec<&str> = SLICE.lines().collect();
            for (position, line, replaces) in &edits {
                let position = position.index(lines.len());
                lines.splice(position..position + usize::from(*replaces), [line.as_str()]);
            }
            assert_agrees_with_full_parser(&lines.join("\n"));
        }
    }
}
