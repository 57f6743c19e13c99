//! Parses YAML, and reports errors with line numbers relative to the file.

mod aliases;

use std::{borrow::Cow, collections::BTreeSet, net::SocketAddrV6};

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, value::RawValue};
use serde_saphyr::{
    Localizer, Location, Options, SnippetMode, Spanned, UserMessageFormatter, granit_parser::Parser,
};

pub(crate) use self::aliases::AliasBudget;
use self::aliases::{AliasLimitExceeded, MAX_ADDED_BYTES, MAX_ADDED_VALUES};
use crate::{erased::Erased, redact};

/// A YAML syntax or type error, with its position if known.
#[derive(Debug)]
pub(crate) struct YamlError {
    /// The 1-based line in the file, if the parser reports one.
    pub(crate) line: Option<u64>,
    /// The 1-based column, if the parser reports one.
    pub(crate) column: Option<u64>,
    pub(crate) message: String,
    /// Advice for this particular mistake, which replaces the caller's general advice.
    pub(crate) remedy: Option<String>,
}

impl YamlError {
    /// Returns the message prefixed with the column, which helps to locate invisible characters.
    pub(crate) fn message_with_column(&self) -> String {
        match self.column {
            Some(column) => format!("column {column}: {}", self.message),
            None => self.message.clone(),
        }
    }
}

/// Parses one YAML document that starts on `first_line` of its file.
///
/// Error messages repeat no value from a document that may hold a password.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, first_line: u64) -> Result<T, YamlError> {
    let parsed = parse_with_alias_limit(text, first_line, &mut AliasBudget::default());
    parsed.map(|Erased(value)| value)
}

fn parse_with_alias_limit<T: DeserializeOwned>(
    text: &str,
    first_line: u64,
    aliases: &mut AliasBudget,
) -> Result<T, YamlError> {
    aliases
        .count_alias_expansion(text)
        .map_err(|exceeded| describe_exceeded_alias_limit(&exceeded, first_line))?;
    serde_saphyr::from_str_with_options(text, parser_options(text))
        .map_err(|error| describe_parser_error(&error, text, first_line))
}

fn describe_exceeded_alias_limit(exceeded: &AliasLimitExceeded, first_line: u64) -> YamlError {
    YamlError {
        line: Some(exceeded.line.max(1) + first_line - 1),
        column: None,
        message: format!(
            "the aliases of this file expand to more than {MAX_ADDED_VALUES} values or {} MiB of text",
            MAX_ADDED_BYTES >> 20
        ),
        remedy: Some("use fewer aliases, or write the values out".to_owned()),
    }
}

fn describe_parser_error(error: &serde_saphyr::Error, text: &str, first_line: u64) -> YamlError {
    let formatter = UserMessageFormatter.with_localizer(&ErrorFormatterWithoutPositions);
    let message = error.render_with_options(serde_saphyr::render_options! {
        formatter: &formatter,
        snippets: SnippetMode::Off,
    });
    let location = error.location().filter(|location| location.line() > 0);
    let line = location.map(|location| location.line() + first_line - 1);
    let column = location.map(|location| location.column());
    let address = find_unquoted_ipv6_address(text_of_file_line(text, first_line, line));
    let (message, remedy) = match address {
        Some(address) => (
            "YAML reads an IPv6 address in brackets as a list".to_owned(),
            Some(format!("quote it: \"{address}\"")),
        ),
        None if let Some(wildcard) =
            find_unquoted_wildcard(text_of_file_line(text, first_line, line)) =>
        {
            (
                "YAML reads a value that starts with * as an alias".to_owned(),
                Some(format!("quote it: \"{wildcard}\"")),
            )
        }
        None if message == "reference to unknown value" => (
            message,
            Some("define the anchor first, or quote a value that starts with *".to_owned()),
        ),
        None => (
            simplify_error_message(redact::redact_decode_error(message, text)),
            None,
        ),
    };
    YamlError {
        line,
        column,
        message,
        remedy,
    }
}

/// Returns the text of line `line` of the file, given a document that starts on `first_line`.
fn text_of_file_line(text: &str, first_line: u64, line: Option<u64>) -> &str {
    let index = line.and_then(|line| usize::try_from(line - first_line).ok());
    index
        .and_then(|index| text.lines().nth(index))
        .unwrap_or("")
}

/// Finds a frontend such as `*:80` that has no quotes.
fn find_unquoted_wildcard(line: &str) -> Option<&str> {
    let mut words = line.split(" #").next()?.split([' ', ',', '[', ']', '}']);
    words.find(|word| {
        let port = word
            .strip_prefix("*:")
            .and_then(|rest| rest.split('/').next());
        port.is_some_and(|port| port.parse::<u16>().is_ok())
    })
}

/// Finds an IPv6 address with a port, such as `[fd00::11]:80` or `[fd00::11]:53/udp`, that starts a
/// value without quotes.
fn find_unquoted_ipv6_address(line: &str) -> Option<&str> {
    let line = line.split(" #").next()?;
    line.match_indices('[').find_map(|(start, _)| {
        let (before, value) = line.split_at(start);
        let starts_value = before.trim_end().ends_with([':', '-', ',', '[']);
        let port_start = value.bytes().take(64).position(|byte| byte == b']')? + 1;
        let port = value[port_start..].split([' ', ',', ']', '}']).next()?;
        let value = &value[..port_start + port.len()];
        let is_address = value.split('/').next()?.parse::<SocketAddrV6>().is_ok();
        (starts_value && is_address).then_some(value)
    })
}

/// Returns the numbers of the lines in `text` that have a custom YAML tag, such as `!foo`. Standard tags
/// such as `!!str` do not count. The search ends at a syntax error.
pub(crate) fn find_lines_with_tags(text: &str) -> BTreeSet<u64> {
    if !text.contains('!') {
        return BTreeSet::new();
    }
    let events = Parser::new_from_str(text).map_while(Result::ok);
    let tagged = events.filter(|(event, _)| event.tag().is_some_and(|tag| tag.is_custom()));
    tagged
        .map(|(_, span)| span.tag_start.unwrap_or(span.start).line() as u64)
        .collect()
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
    // Of a field and its alias in camel case, which are equally close, the manual has the former.
    let known = known.split([' ', ',', '`']).map(|field| {
        let [typed, wanted] = [unknown, field].map(|name| name.replace('_', "").to_lowercase());
        let distance = strsim::damerau_levenshtein(&typed, &wanted);
        (distance, !field.contains('_'), field)
    });
    match known.min() {
        Some((distance, _, closest)) if distance * 3 <= closest.len() => {
            format!("unknown field `{unknown}` (did you mean `{closest}`?)")
        }
        _ => message,
    }
}

/// Parses a document into an untyped value. Tries the JSON parser first, because it is several times faster.
pub(crate) fn parse_value(
    text: &str,
    first_line: u64,
    aliases: &mut AliasBudget,
) -> Result<Value, YamlError> {
    if text.trim_start().starts_with('{')
        && let Ok(value) = serde_json::from_str(text)
    {
        return Ok(value);
    }
    parse_with_alias_limit(text, first_line, aliases)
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

/// Returns parser options that accept the same YAML as Kubernetes: an empty value is an empty string
/// where a string is expected.
///
/// The parser's own size limits are set so high that they do not apply. Naru limits the size of a file
/// when it reads the file, and limits the expansion of aliases with [`AliasBudget`].
fn parser_options(text: &str) -> Options {
    // A list or mapping is two events.
    let max_replayed_events = 2 * MAX_ADDED_VALUES;
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_total_scalar_bytes: 4 * text.len() + 2 * MAX_ADDED_BYTES,
            max_aliases: usize::MAX,
            max_anchors: usize::MAX,
            max_merge_keys: usize::MAX,
            max_recorded_anchor_events: max_replayed_events,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: max_replayed_events,
        },
        null_as_string: true,
        // Templates often quote every value, as in `weight: "3"`.
        coerce_quoted_scalars: true,
    }
}

/// Replaces null values in labels, annotations, selectors and `data` with empty strings, as
/// [`parse`] does when it reads them from text.
pub(crate) fn replace_nulls_in_string_maps(value: &Value) -> Cow<'_, Value> {
    let mut value = Cow::Borrowed(value);
    if contains_null(&value) {
        replace_nulls_in_place(value.to_mut());
    }
    value
}

fn contains_null(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().any(contains_null),
        Value::Array(items) => items.iter().any(contains_null),
        _ => value.is_null(),
    }
}

fn replace_nulls_in_place(value: &mut Value) {
    const STRING_MAP_KEYS: [&str; 5] = ["annotations", "labels", "matchLabels", "selector", "data"];
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                match value {
                    Value::Object(entries) if STRING_MAP_KEYS.contains(&key.as_str()) => {
                        let empty = entries.values_mut().filter(|entry| entry.is_null());
                        empty.for_each(|entry| *entry = Value::String(String::new()));
                    }
                    _ => replace_nulls_in_place(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(replace_nulls_in_place),
        _ => {}
    }
}

/// Parses one YAML document, and quotes the offending line in error messages. If the document may
/// hold a password, gives the column instead.
pub(crate) fn parse_quoting_input_in_errors<T: DeserializeOwned>(
    text: &str,
    first_line: u64,
) -> Result<T, YamlError> {
    parse(text, first_line).map_err(|mut error| {
        let line = text_of_file_line(text, first_line, error.line).trim();
        if redact::may_hold_password(text) {
            error.message = error.message_with_column();
        } else if (1..=60).contains(&line.chars().count()) {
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
