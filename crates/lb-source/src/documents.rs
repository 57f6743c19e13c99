//! A file's text → its YAML documents.

use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// A document as it stands in its file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Document<'a> {
    /// Its text, the `---` before it included.
    pub(crate) text: &'a str,
    /// Line of the file, from 1, on which `text` begins.
    pub(crate) line: u64,
    /// Line of the file on which its content begins.
    pub(crate) content: u64,
}

/// Splits a file at YAML's document markers, and where objects in JSON follow each other without one.
/// What is empty is left out.
///
/// A marker can stand nowhere but at the start of a line, and nothing else can start
/// a line so (YAML 1.2.2 section 9.1.2), so an error of one document leaves the
/// others readable and knows its line.
pub(crate) fn split(text: &str) -> Vec<Document<'_>> {
    let documents = by_markers(text).into_iter();
    documents.flat_map(objects_in_json).collect()
}

fn by_markers(text: &str) -> Vec<Document<'_>> {
    let mut documents = Vec::new();
    let mut start = (0, 1);
    let mut at = 0;
    for (line, content) in (1..).zip(text.split_inclusive('\n')) {
        if at > start.0 && is_marker(content) {
            documents.extend(document(&text[start.0..at], start.1));
            start = (at, line);
        }
        at += content.len();
    }
    documents.extend(document(&text[start.0..], start.1));
    documents
}

/// The objects of a document that says several in JSON, and any other as it is.
fn objects_in_json(document: Document<'_>) -> Vec<Document<'_>> {
    let text = document.text;
    if !text.trim_start().starts_with('{') {
        return vec![document];
    }
    let mut objects = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let (mut found, mut start, mut line) = (Vec::new(), 0, document.line);
    while let Some(object) = objects.next() {
        // Perhaps it is YAML, which begins like that too.
        if object.is_err() {
            return vec![document];
        }
        let end = objects.byte_offset();
        let text = &text[start..end];
        found.extend(self::document(text, line));
        line += text.matches('\n').count() as u64;
        start = end;
    }
    found
}

fn is_marker(line: &str) -> bool {
    line.strip_prefix("---")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
}

/// The document that begins on `line`, if it says anything.
fn document(text: &str, line: u64) -> Option<Document<'_>> {
    let says_something = |line: &str| {
        let line = line.strip_prefix("---").unwrap_or(line).trim();
        !line.is_empty() && !line.starts_with(['#', '%']) && line != "..."
    };
    let skipped = text.lines().position(says_something)?;
    Some(Document {
        text,
        line,
        content: line + skipped as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(text: &str) -> Vec<(u64, u64)> {
        split(text).iter().map(|d| (d.line, d.content)).collect()
    }

    #[test]
    fn documents_know_their_lines() {
        assert_eq!(starts("a: 1\n---\n# c\n\nb: 2\n"), [(1, 1), (2, 5)]);
        assert_eq!(starts("---\na: 1\n--- # next\nb: 2"), [(1, 2), (3, 4)]);
        assert_eq!(
            starts("--- {a: 1}\r\n---\r\n---\r\nb: 1\r\n"),
            [(1, 1), (3, 4)]
        );
        assert_eq!(starts("# only\n---\n---\n...\n"), []);
        assert_eq!(starts("a: |\n  ---\n----\n"), [(1, 1)]);
    }
}
