//! Formats an error together with its sources, for the messages of the other crates.

/// Formats an error and its chain of causes as one line. A cause whose text is already included is
/// skipped.
pub fn format_error_chain(error: impl std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
