//! Parses YAML, and reports errors with line numbers relative to the file.

use std::borrow::Cow;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, value::RawValue};
use serde_saphyr::{Localizer, Location, Options, SnippetMode, Spanned, UserMessageFormatter};

/// A YAML syntax or type error, with its position if known.
#[derive(Debug)]
pub(crate) struct YamlError {
    /// The 1-based line in the file, if the parser reports one.
    pub(crate) line: Option<u64>,
    /// The 1-based column, if the parser reports one.
    pub(crate) column: Option<u64>,
    pub(crate) message: String,
}

impl YamlError {
    /// Returns the message prefixed with the column, which helps to locate invisible characters.
    pub(crate) fn message_with_column(self) -> String {
        match self.column {
            Some(column) => format!("column {column}: {}", self.message),
            None => self.message,
        }
    }
}

/// Parses one YAML document that starts on `first_line` of its file.
///
/// Error messages do not quote the input, because it may contain a secret.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, first_line: u64) -> Result<T, YamlError> {
    serde_saphyr::from_str_with_options(text, parser_options()).map_err(|error| {
        let formatter = UserMessageFormatter.with_localizer(&ErrorFormatterWithoutPositions);
        let message = error.render_with_options(serde_saphyr::render_options! {
            formatter: &formatter,
            snippets: SnippetMode::Off,
        });
        let location = error.location().filter(|location| location.line() > 0);
        YamlError {
            line: location.map(|location| location.line() + first_line - 1),
            column: location.map(|location| location.column()),
            message: simplify_error_message(message),
        }
    })
}

/// Rewords a parser error: replaces Rust type names, and suggests a correction for a misspelled
/// field.
fn simplify_error_message(message: String) -> String {
    if let Some(number) = message.strip_prefix("invalid ") {
        let is_integer_type = |sign| {
            number
                .strip_prefix(sign)
                .is_some_and(|width| width.parse::<u8>().is_ok())
        };
        if is_integer_type("i") {
            return "a whole number is needed".to_owned();
        }
        if is_integer_type("u") {
            return "a whole number of 0 or more is needed".to_owned();
        }
    }
    let Some((unknown, known)) = message
        .strip_prefix("unknown field `")
        .and_then(|rest| rest.split_once("`, expected "))
    else {
        return message;
    };
    let known = known
        .split([' ', ',', '`'])
        .map(|field| (strsim::damerau_levenshtein(unknown, field), field));
    match known.min() {
        Some((distance, closest)) if distance * 3 <= closest.len() => {
            format!("unknown field `{unknown}` (did you mean `{closest}`?)")
        }
        _ => message,
    }
}

/// Parses a document into an untyped value. Tries the JSON parser first if the text starts with
/// `{`, because it is ten times faster.
pub(crate) fn parse_value(text: &str, first_line: u64) -> Result<Value, YamlError> {
    let json = text.trim_start().starts_with('{');
    let json = json.then(|| serde_json::from_str(text).ok()).flatten();
    json.map_or_else(|| parse(text, first_line), Ok)
}

/// Returns the file line on which each item of a Kubernetes List starts. The document must be
/// valid.
pub(crate) fn list_item_lines(text: &str, first_line: u64) -> Vec<u64> {
    #[derive(Deserialize)]
    struct JsonList<'a> {
        #[serde(borrow)]
        items: Vec<&'a RawValue>,
    }
    #[derive(Deserialize)]
    struct YamlList {
        items: Vec<Spanned<IgnoredAny>>,
    }
    if let Ok(JsonList { items }) = serde_json::from_str(text) {
        let (mut line, mut rest) = (first_line, text);
        let lines = items.into_iter().map(|item| {
            let start = item.get().as_ptr().addr() - rest.as_ptr().addr();
            line += rest[..start].matches('\n').count() as u64;
            rest = &rest[start..];
            line
        });
        return lines.collect();
    }
    let items = parse::<YamlList>(text, first_line).map_or(Vec::new(), |list| list.items);
    let lines = items.iter().map(|item| item.referenced.line());
    lines
        .map(|line| (line + first_line).saturating_sub(1))
        .collect()
}

/// Returns parser options that accept the same YAML as Kubernetes: an empty value is an empty
/// string where a string is expected. Size limits are lifted, since file size is checked on
/// reading, but alias limits still apply.
fn parser_options() -> Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_total_scalar_bytes: usize::MAX,
        },
        null_as_string: true,
    }
}

/// Replaces null values in labels, annotations, selectors and `data` with empty strings, as
/// [`parse`] does when it reads them from text.
pub(crate) fn replace_nulls_in_string_maps(value: &mut Value) {
    const STRING_MAP_KEYS: [&str; 5] = ["annotations", "labels", "matchLabels", "selector", "data"];
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                match value {
                    Value::Object(entries) if STRING_MAP_KEYS.contains(&key.as_str()) => {
                        let empty = entries.values_mut().filter(|entry| entry.is_null());
                        empty.for_each(|entry| *entry = Value::String(String::new()));
                    }
                    _ => replace_nulls_in_string_maps(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(replace_nulls_in_string_maps),
        _ => {}
    }
}

/// Parses one YAML document, and quotes the offending line in error messages. Use only for text
/// that holds no secrets.
pub(crate) fn parse_quoting_input_in_errors<T: DeserializeOwned>(
    text: &str,
    first_line: u64,
) -> Result<T, YamlError> {
    parse(text, first_line).map_err(|mut error| {
        let line = error
            .line
            .and_then(|line| usize::try_from(line - first_line).ok());
        let line = line
            .and_then(|line| text.lines().nth(line))
            .unwrap_or("")
            .trim();
        if (1..=60).contains(&line.chars().count()) {
            let quote: String = line.chars().filter(|c| !c.is_control()).collect();
            error.message = format!("{}, in `{quote}`", error.message);
        }
        error
    })
}

/// Omits positions from parser messages, because they are relative to the document and not to the
/// file.
struct ErrorFormatterWithoutPositions;

impl Localizer for ErrorFormatterWithoutPositions {
    fn attach_location<'a>(&self, base: Cow<'a, str>, _: Location) -> Cow<'a, str> {
        base
    }

    fn alias_used_at(&self, _: Location) -> String {
        String::new()
    }

    fn alias_defined_at(&self, _: Location) -> String {
        String::new()
    }
}
