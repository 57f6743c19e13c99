//! Splits the text of a file into YAML documents.

use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// One YAML document, with its position in the file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct YamlDocument<'a> {
    /// The text of the document, including a leading `---` marker.
    pub(crate) text: &'a str,
    /// The 1-based line of the file on which `text` starts.
    pub(crate) start_line: u64,
    /// The first line of the file that holds content of this document, after markers and comments.
    pub(crate) first_content_line: u64,
}

/// Splits a file at YAML document markers and between concatenated JSON objects. Skips empty
/// documents.
///
/// A marker can occur only at the start of a line, and no other line can start with `---` (YAML
/// 1.2.2, section 9.1.2). A syntax error in one document therefore does not affect the others, and
/// its line number is known.
pub(crate) fn split_documents(text: &str) -> Vec<YamlDocument<'_>> {
    let documents = split_at_yaml_document_markers(text).into_iter();
    documents.flat_map(split_json_objects).collect()
}

fn split_at_yaml_document_markers(text: &str) -> Vec<YamlDocument<'_>> {
    let mut documents = Vec::new();
    let mut start = (0, 1);
    let mut offset = 0;
    for (line, content) in (1..).zip(text.split_inclusive('\n')) {
        if offset > start.0 && is_yaml_document_marker(content) {
            documents.extend(non_empty_document(&text[start.0..offset], start.1));
            start = (offset, line);
        }
        offset += content.len();
    }
    documents.extend(non_empty_document(&text[start.0..], start.1));
    documents
}

/// Splits a document of concatenated JSON objects into one document per object. Returns any other
/// document unchanged.
fn split_json_objects(document: YamlDocument<'_>) -> Vec<YamlDocument<'_>> {
    let text = document.text;
    if !text.trim_start().starts_with('{') {
        return vec![document];
    }
    let mut objects = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let (mut documents, mut start, mut line) = (Vec::new(), 0, document.start_line);
    while let Some(object) = objects.next() {
        // The text may be a YAML flow mapping, which also starts with `{`.
        if object.is_err() {
            return vec![document];
        }
        let end = objects.byte_offset();
        let text = &text[start..end];
        documents.extend(non_empty_document(text, line));
        line += text.matches('\n').count() as u64;
        start = end;
    }
    documents
}

fn is_yaml_document_marker(line: &str) -> bool {
    line.strip_prefix("---")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
}

/// Returns the document that starts on `line`, or `None` if `text` has no content.
fn non_empty_document(text: &str, line: u64) -> Option<YamlDocument<'_>> {
    let has_content = |line: &str| {
        let line = line.strip_prefix("---").unwrap_or(line).trim();
        !line.is_empty() && !line.starts_with(['#', '%']) && line != "..."
    };
    let skipped = text.lines().position(has_content)?;
    Some(YamlDocument {
        text,
        start_line: line,
        first_content_line: line + skipped as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_and_content_lines(text: &str) -> Vec<(u64, u64)> {
        split_documents(text)
            .iter()
            .map(|d| (d.start_line, d.first_content_line))
            .collect()
    }

    #[test]
    fn split_documents_have_correct_line_numbers() {
        assert_eq!(
            start_and_content_lines("a: 1\n---\n# c\n\nb: 2\n"),
            [(1, 1), (2, 5)]
        );
        assert_eq!(
            start_and_content_lines("---\na: 1\n--- # next\nb: 2"),
            [(1, 2), (3, 4)]
        );
        assert_eq!(
            start_and_content_lines("--- {a: 1}\r\n---\r\n---\r\nb: 1\r\n"),
            [(1, 1), (3, 4)]
        );
        assert_eq!(start_and_content_lines("# only\n---\n---\n...\n"), []);
        assert_eq!(start_and_content_lines("a: |\n  ---\n----\n"), [(1, 1)]);
    }
}
