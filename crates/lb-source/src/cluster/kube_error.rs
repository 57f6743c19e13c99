//! What went wrong with a request to the API server, in words.

use kube::core::Status;

/// Characters of an error that are told; a proxy may answer with a page.
const MOST_SAID: usize = 300;

/// An error of a request and all its causes, in one line: by itself, it does not name them.
pub fn causes(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return answer(status);
    }
    one_line(&lb_model::causes(error))
}

/// What the API server has answered.
pub(super) fn answer(status: &Status) -> String {
    one_line(&format!("{} {}", status.code, status.message))
}

fn one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").chars().take(MOST_SAID).collect()
}
