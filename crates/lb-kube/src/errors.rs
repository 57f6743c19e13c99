//! Classifies the errors that the Kubernetes API server returns for a write.

/// HTTP status of a write that is not permitted, or that targets a terminating namespace.
const FORBIDDEN: u16 = 403;
/// HTTP status of a write to an object that has changed since it was read.
const CONFLICT: u16 = 409;
/// HTTP status of a write to an object that does not exist.
const NOT_FOUND: u16 = 404;

/// Checks whether a write failed because the object was modified since it was read (409 Conflict).
pub(crate) fn is_conflict(error: &kube::Error) -> bool {
    has_status_code(error, CONFLICT)
}

/// Checks whether a request failed because the object does not exist (404 Not Found).
pub(crate) fn is_not_found(error: &kube::Error) -> bool {
    has_status_code(error, NOT_FOUND)
}

/// Checks whether retrying the request is pointless (403 Forbidden or 404 Not Found).
pub(crate) fn is_forbidden_or_not_found(error: &kube::Error) -> bool {
    has_status_code(error, FORBIDDEN) || has_status_code(error, NOT_FOUND)
}

fn has_status_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    fn make_error(code: u16, reason: &str) -> kube::Error {
        kube::Error::Api(Status::failure("", reason).with_code(code).boxed())
    }

    /// `Status::is_not_found` and `Status::is_conflict` of kube 5.0 compare only the reason, so they
    /// would miss both errors.
    #[test]
    fn errors_are_classified_by_http_status_whatever_their_reason() {
        // The API server answers in plain text if a CRD is not installed.
        let missing_crd = make_error(404, "Failed to parse error data");
        assert!(is_not_found(&missing_crd) && is_forbidden_or_not_found(&missing_crd));
        // Another controller has created the Lease first.
        assert!(is_conflict(&make_error(409, "AlreadyExists")));
    }
}
