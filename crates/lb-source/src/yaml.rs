//! YAML text → values, with errors that know their line in the file.

use std::borrow::Cow;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, value::RawValue};
use serde_saphyr::{Localizer, Location, Options, SnippetMode, Spanned, UserMessageFormatter};

/// Why a text could not be read.
#[derive(Debug)]
pub(crate) struct YamlError {
    /// Line of the file, from 1, where the parser knows it.
    pub(crate) line: Option<u64>,
    /// Where in that line, from 1.
    pub(crate) column: Option<u64>,
    pub(crate) what: String,
}

impl YamlError {
    /// What is wrong, and where in its line: for characters that nobody sees.
    pub(crate) fn with_column(self) -> String {
        match self.column {
            Some(column) => format!("column {column}: {}", self.what),
            None => self.what,
        }
    }
}

/// Reads one document that begins on `first_line` of its file.
///
/// Errors do not repeat what stands there: it may be a secret.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, first_line: u64) -> Result<T, YamlError> {
    serde_saphyr::from_str_with_options(text, options()).map_err(|error| {
        let formatter = UserMessageFormatter.with_localizer(&LineStandsInFront);
        let what = error.render_with_options(serde_saphyr::render_options! {
            formatter: &formatter,
            snippets: SnippetMode::Off,
        });
        let location = error.location().filter(|it| it.line() > 0);
        YamlError {
            line: location.map(|it| it.line() + first_line - 1),
            column: location.map(|it| it.column()),
            what: plainly(what),
        }
    })
}

/// What a parser says, for people who do not know its types.
fn plainly(what: String) -> String {
    if let Some(number) = what.strip_prefix("invalid ") {
        let bits = |sign| {
            number
                .strip_prefix(sign)
                .is_some_and(|it| it.parse::<u8>().is_ok())
        };
        if bits("i") {
            return "a whole number is needed".to_owned();
        }
        if bits("u") {
            return "a whole number of 0 or more is needed".to_owned();
        }
    }
    let Some((unknown, known)) = what
        .strip_prefix("unknown field `")
        .and_then(|it| it.split_once("`, expected "))
    else {
        return what;
    };
    let known = known
        .split([' ', ',', '`'])
        .map(|it| (strsim::damerau_levenshtein(unknown, it), it));
    match known.min() {
        Some((slips, meant)) if slips * 3 <= meant.len() => {
            format!("unknown field `{unknown}` (did you mean `{meant}`?)")
        }
        _ => what,
    }
}

/// Reads a document whatever it says. JSON, which begins like YAML's flow form, takes a tenth of the time.
pub(crate) fn parse_value(text: &str, first_line: u64) -> Result<Value, YamlError> {
    let json = text.trim_start().starts_with('{');
    let json = json.then(|| serde_json::from_str(text).ok()).flatten();
    json.map_or_else(|| parse(text, first_line), Ok)
}

/// The lines of the file on which the items of a List begin, in a document that could be read.
pub(crate) fn lines_of_items(text: &str, first_line: u64) -> Vec<u64> {
    #[derive(Deserialize)]
    struct Json<'a> {
        #[serde(borrow)]
        items: Vec<&'a RawValue>,
    }
    #[derive(Deserialize)]
    struct Yaml {
        items: Vec<Spanned<IgnoredAny>>,
    }
    if let Ok(Json { items }) = serde_json::from_str(text) {
        let (mut line, mut rest) = (first_line, text);
        let lines = items.into_iter().map(|item| {
            let start = item.get().as_ptr().addr() - rest.as_ptr().addr();
            line += rest[..start].matches('\n').count() as u64;
            rest = &rest[start..];
            line
        });
        return lines.collect();
    }
    let items = parse::<Yaml>(text, first_line).map_or(Vec::new(), |it| it.items);
    let lines = items.iter().map(|it| it.referenced.line());
    lines
        .map(|line| (line + first_line).saturating_sub(1))
        .collect()
}

/// What Kubernetes reads is read: a value that is left empty is the empty text where one is wanted.
/// How long a text may be is decided where it is read, and aliases are counted all the same.
fn options() -> Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_total_scalar_bytes: usize::MAX,
        },
        null_as_string: true,
    }
}

/// Has labels, annotations and the like that are left empty say the empty text, as [`parse`] does where
/// it reads them from a text.
pub(crate) fn fill_empty(value: &mut Value) {
    const TEXTS: [&str; 5] = ["annotations", "labels", "matchLabels", "selector", "data"];
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                match value {
                    Value::Object(texts) if TEXTS.contains(&key.as_str()) => {
                        let empty = texts.values_mut().filter(|it| it.is_null());
                        empty.for_each(|it| *it = Value::String(String::new()));
                    }
                    _ => fill_empty(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(fill_empty),
        _ => {}
    }
}

/// Like [`parse`], for text that may be shown: what is wrong alone helps nobody.
pub(crate) fn parse_public<T: DeserializeOwned>(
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
            error.what = format!("{}, in `{quote}`", error.what);
        }
        error
    })
}

/// Leaves positions out of the message: they are counted from the document's start.
struct LineStandsInFront;

impl Localizer for LineStandsInFront {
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
