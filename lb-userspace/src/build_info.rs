//! The program's version, and the commit and container image that the final binary passes in at
//! startup.

use std::sync::OnceLock;

/// The version of the workspace.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The placeholder container image repository, used if the build does not specify one. No registry can
/// exist under `.invalid` (RFC 6761), so an attacker cannot publish an image under this name.
const UNPUBLISHED_REPOSITORY: &str = "naru.invalid/naru";

static BUILD: OnceLock<BuildInfo> = OnceLock::new();

struct BuildInfo {
    commit: &'static str,
    version_with_commit: String,
    image: String,
}

impl BuildInfo {
    fn new(commit: &'static str, image_repository: Option<&str>) -> Self {
        let repository = image_repository.unwrap_or(UNPUBLISHED_REPOSITORY);
        Self {
            commit,
            version_with_commit: format!("{VERSION} ({commit})"),
            image: format!("{repository}:{VERSION}"),
        }
    }
}

/// Records the commit of the binary, and the repository of its container image if it has one. Call it
/// before any other function of this crate.
pub fn register(commit: &'static str, image_repository: Option<&str>) {
    BUILD.get_or_init(|| BuildInfo::new(commit, image_repository));
}

fn get_build_info() -> &'static BuildInfo {
    BUILD.get_or_init(|| BuildInfo::new("unknown", None))
}

/// Returns the abbreviated commit, or `unknown` for a build outside a repository.
pub(crate) fn commit() -> &'static str {
    get_build_info().commit
}

/// Returns the text `VERSION (COMMIT)`.
pub(crate) fn version_with_commit() -> &'static str {
    &get_build_info().version_with_commit
}

/// Returns the name and tag of the container image that has this version.
pub(crate) fn image() -> &'static str {
    &get_build_info().image
}
