//! Formats errors from Kubernetes API requests for messages.

use kube::core::Status;

/// Maximum length of an error message in characters. A proxy may respond with a whole HTML page.
const MAX_MESSAGE_CHARS: usize = 300;

/// Formats an API error with its chain of causes on one line. Its `Display` output omits the
/// causes.
pub fn format_kube_error(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return format_status(status);
    }
    truncate_to_one_line(&lb_model::format_error_chain(error))
}

/// Formats the status code and message of an API server response.
pub(super) fn format_status(status: &Status) -> String {
    truncate_to_one_line(&format!("{} {}", status.code, status.message))
}

fn truncate_to_one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").chars().take(MAX_MESSAGE_CHARS).collect()
}
