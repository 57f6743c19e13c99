//! Formats an error together with its sources, for the messages of lb-node and lb-source.

/// An error and all its causes in one line, without repeating a cause that is already in
/// its parent's text.
pub fn causes(error: impl std::error::Error) -> String {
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
