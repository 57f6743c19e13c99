//! Escapes control characters in everything that is printed to the terminal or written to the log.
//!
//! Names, annotations and error messages are untrusted, because anyone who may create a Kubernetes
//! object can influence them. They are escaped here, on output, so the code that formats them need not
//! do it.

use std::fmt;

use lb_model::escape_control_characters;
use serde::{Serialize, de::DeserializeOwned};
use tracing::field::Field;
use tracing_subscriber::fmt::{
    FormatFields,
    format::{Writer, debug_fn},
};

/// Returns a copy of `value` with the control characters in all its strings escaped. Tables are
/// built from such a copy, so that their columns have the width of the escaped text.
pub(super) fn escape_controls_in_strings<T: Serialize + DeserializeOwned>(
    value: &T,
) -> serde_json::Result<T> {
    let json = serde_json::to_string(value)?;
    let json = escape_control_characters(&json);
    // Every control character is now a JSON escape sequence. A second backslash makes it text.
    let (mut escaped, mut rest) = (String::with_capacity(json.len()), &*json);
    while let Some((before, after)) = rest.split_once('\\') {
        let (letter, after) = after.split_at_checked(1).unwrap_or_default();
        let backslashes = match letter {
            "\\" | "\"" => "\\",
            _ => "\\\\",
        };
        escaped.extend([before, backslashes, letter]);
        rest = after;
    }
    serde_json::from_str(&(escaped + rest))
}

/// Prints JSON text, with escape sequences in place of the control characters that JSON allows
/// unescaped in a string. The output parses to the same JSON value as `json`.
pub(super) fn print_json(json: &str) {
    println!("{}", escape_controls_except_newlines(json));
}

/// Prints an error and its causes to standard error.
pub(super) fn print_error(error: &anyhow::Error) {
    eprintln!(
        "naru: {}",
        escape_controls_except_newlines(&format!("{error:#}"))
    );
}

/// Escapes all control characters except line feeds.
pub(super) fn escape_controls_except_newlines(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(escape_control_characters).collect();
    lines.join("\n")
}

/// Returns the formatter of a log record's fields, which writes each record as one line.
pub(super) fn log_field_formatter() -> impl for<'w> FormatFields<'w> + Send + Sync {
    let write_field = |writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug| {
        let text = match field.name() {
            "message" => format!("{value:?}"),
            // Records of the `log` crate carry their source location in these fields.
            name if name.starts_with("log.") => return Ok(()),
            name => format!(" {name}={value:?}"),
        };
        writer.write_str(&escape_control_characters(&text))
    };
    debug_fn(write_field)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn controls_in_keys_and_values_become_text_and_backslashes_and_quotes_stay() {
        let map = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        assert_eq!(
            escape_controls_in_strings(&map("a\nb", "\x1b[2J\u{9b} \\n \"é\"\\")).unwrap(),
            map(r"a\nb", r#"\u001b[2J\u009b \n "é"\"#)
        );
    }
}
