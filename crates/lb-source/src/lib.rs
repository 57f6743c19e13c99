//! Configuration sources: the Kubernetes API, manifest files, a configuration file, or flags.
//!
//! Every source is translated into one [`DesiredState`]. Kubernetes objects are validated
//! individually, and an invalid object falls back to its last valid version. A configuration file
//! is accepted or rejected as a whole; if it is rejected, the previous configuration stays applied.
//!
//! - A Gateway becomes an address request and each listener a service, so that later stages treat it like a Service.
//!   Gateways and routes are always used as they are, without a last valid version.
//! - A new, changed or deleted Service or EndpointSlice retranslates only that Service, unless it may affect another
//!   object. A Node's heartbeat retranslates nothing. Any other change visits all objects.
//! - A decoding error repeats no value from a document that may hold a BGP password.
//! - Only the configuration file can have checks that name a file or a program. An annotation cannot.
//! - A file that is still being written removes nothing.
//!
//! This crate knows the limits of the maps, and must not know their contents.

#[cfg(test)]
mod cases;
pub mod cluster;
pub mod config;
mod documents;
pub mod duration;
mod erased;
pub mod flags;
pub mod gateway;
mod health;
pub mod holders;
pub mod kubernetes;
mod lease;
pub mod manifest;
pub mod metallb;
pub mod names;
mod object;
mod reader;
mod redact;
mod rules;
mod saved;
mod stamp;
mod standalone;
pub mod state_file;
pub mod tcp_table;
#[cfg(test)]
mod tests;
pub mod text;
mod unusable_addresses;
pub mod watch;
mod wildcard;
mod yaml;

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

use lb_model::{CauseAndRemedy, DesiredState, escape_control_characters};
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

use self::{names::OwnHost, rules::ValidationError};

/// Longest time for which a burst of change events may delay reloading the source.
const MAX_DEBOUNCE: Duration = Duration::from_millis(20);

/// The input that defines the services to load-balance.
#[derive(Clone, Debug)]
pub enum ConfigSource {
    /// A directory of Kubernetes manifests, or a single manifest file. See [`manifest`].
    Manifests(PathBuf),
    /// A YAML configuration file in Naru's own format. See [`config`].
    Config(PathBuf),
    /// The command-line flags `--vip` and `--backend`. See [`flags`].
    Flags(flags::ServiceFlags),
    /// A Kubernetes API server. See [`cluster`].
    Cluster(cluster::KubeSource),
}

impl ConfigSource {
    /// Returns whether the source has no Kubernetes objects, so that Naru stands for a program such as HAProxy.
    pub const fn is_plain(&self) -> bool {
        matches!(self, Self::Config(_) | Self::Flags(_))
    }

    /// Detects whether `path` holds Kubernetes manifests or a configuration file, and returns the
    /// matching source.
    pub fn from_path(path: PathBuf) -> Self {
        let is_manifest_line = |line: &str| {
            let line = line.trim_start_matches([' ', '\t', '{', '"', '-']);
            line.starts_with("apiVersion") || line.starts_with("kind")
        };
        match text::read_text_file(&path) {
            Ok(text) if !text.lines().any(is_manifest_line) => Self::Config(path),
            Ok(_) => Self::Manifests(path),
            Err(_) if path.is_file() => Self::Config(path),
            Err(_) => Self::Manifests(path),
        }
    }

    /// Loads the source once. Blocks on file I/O and on the resolver, or until the API server has responded.
    pub fn load(&self) -> LoadResult {
        self.load_on_host(&OwnHost::default())
    }

    /// Loads the source once like [`Self::load`], and gives the name of `host` its addresses.
    pub fn load_on_host(&self, host: &OwnHost) -> LoadResult {
        let resolve = |loaded| names::resolve_once(loaded, host);
        match self {
            Self::Manifests(dir) => manifest::load(dir),
            Self::Config(file) => config::load(file).map(resolve),
            Self::Flags(flags) => flags.load().map(resolve),
            Self::Cluster(cluster) => cluster.load(),
        }
    }

    /// Loads the source now and after every change, until the receiver is dropped.
    ///
    /// The first update holds the current state. A result that equals the previous one is not sent
    /// again. Requires a running tokio runtime.
    pub fn watch(self) -> mpsc::Receiver<SourceUpdate<LoadResult>> {
        self.watch_and_reload(Arc::default(), None, OwnHost::default())
    }

    /// Loads the source now, after every change, and whenever `reload` is notified, and sends the
    /// results. A Kubernetes source ignores `reload`, because its watches keep it up to date.
    ///
    /// The last valid version of the source is kept in `state_dir`, for the next start.
    pub fn watch_and_reload(
        self,
        reload: Arc<Notify>,
        state_dir: Option<PathBuf>,
        host: OwnHost,
    ) -> mpsc::Receiver<SourceUpdate<LoadResult>> {
        let may_have_names = matches!(self, Self::Config(_) | Self::Flags(_));
        let updates = watch::spawn_config_source_watcher(self, reload, state_dir.clone());
        match may_have_names {
            true => names::follow_names(updates, state_dir, host),
            false => updates,
        }
    }
}

/// The new contents of a watched configuration source (files or the Kubernetes API), with the time
/// at which the change was detected.
#[derive(Clone, Debug)]
pub struct SourceUpdate<T> {
    /// The configuration that the source holds after the change.
    pub new_config: T,
    /// Arrival time of the first change event that led to this update.
    pub detected_at: Instant,
}

impl<T> SourceUpdate<T> {
    /// Creates an update whose detection time is the current time.
    pub fn detected_now(message: T) -> Self {
        let since = Instant::now();
        Self {
            new_config: message,
            detected_at: since,
        }
    }
}

/// The result of loading the configuration from files, flags or the Kubernetes API: the desired
/// state, or the validation errors.
pub type LoadResult = Result<LoadedSource, RejectedSource>;

/// The desired state and the warnings from a source that loaded successfully.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedSource {
    /// The services, pools and nodes that the source defines.
    pub desired: DesiredState,
    /// Warnings for the user, sorted by file and line.
    pub warnings: Vec<ConfigWarning>,
    /// The backends that have a host name. [`ConfigSource`] adds their addresses to `desired`.
    pub named_backends: Vec<names::NamedBackend>,
    /// The host names whose latest lookup has failed, each with the cause and its effect.
    pub unresolved_names: BTreeMap<String, String>,
}

impl LoadedSource {
    /// Adds `warnings` in their order, and records the pools that are missing because of them.
    pub(crate) fn add_warnings(&mut self, warnings: impl IntoIterator<Item = ConfigWarning>) {
        self.warnings.extend(warnings);
        self.warnings.sort();
        self.warnings.dedup();
        let rejected = self
            .warnings
            .iter()
            .filter(|warning| warning.object_rejected);
        let pools = rejected.filter_map(|warning| {
            let name = warning
                .object_name
                .strip_prefix("IPAddressPool ")?
                .rsplit('/')
                .next()?;
            Some((name.to_owned(), warning.diagnose()))
        });
        let missing = pools.filter(|(name, _)| !self.desired.pools.contains_key(name));
        self.desired.rejected_pools = missing.collect();
    }

    /// Returns the warnings about manifest objects that were rejected as invalid. The last valid
    /// version of such an object, if any, is used instead.
    pub fn rejected_manifest_object_warnings(&self) -> impl Iterator<Item = &ConfigWarning> {
        self.warnings
            .iter()
            .filter(|warning| warning.concerns_rejected_manifest_object())
    }

    /// Returns whether a cluster-wide configuration object, such as an address pool, was rejected.
    /// Rejected Services and EndpointSlices are not considered, because they affect only
    /// themselves.
    pub fn has_rejected_cluster_wide_object(&self) -> bool {
        let is_about_service = |warning: &ConfigWarning| {
            let kind = warning.object_name.split(' ').next();
            matches!(kind, Some("Service" | "EndpointSlice"))
        };
        self.warnings
            .iter()
            .any(|warning| warning.object_rejected && !is_about_service(warning))
    }
}

/// The error for a source that failed to load. Lists every problem that was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct RejectedSource {
    /// The validation errors, sorted by file and line. Never empty.
    pub problems: Vec<ConfigProblem>,
}

impl RejectedSource {
    /// Creates an error about access to the API server, not about a particular object.
    fn from_api_errors(messages: impl Iterator<Item = String>, remedy: &str) -> Self {
        let mut diagnostics = Diagnostics::default();
        for message in messages {
            diagnostics.add_problem(&SourceLocation::Cluster, "", message, remedy);
        }
        let problems = diagnostics.problems;
        Self { problems }
    }
}

impl fmt::Display for RejectedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problems: Vec<String> = self.problems.iter().map(ConfigProblem::to_string).collect();
        f.write_str(&problems.join("\n"))
    }
}

/// The location at which an object was defined, for use in diagnostics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceLocation {
    /// A line in a manifest or configuration file.
    File {
        /// The file name, relative to the path that the user specified.
        file: Arc<str>,
        /// The 1-based line number, or 0 for the file as a whole.
        line: u64,
    },
    /// The object was read from the Kubernetes API server.
    Cluster,
    /// The object was defined by a command-line flag.
    CommandLine,
}

impl SourceLocation {
    pub(crate) fn whole_file(file: &str) -> Self {
        Self::at_line(&Arc::from(file), 0)
    }

    pub(crate) fn at_line(file: &Arc<str>, line: u64) -> Self {
        Self::File {
            file: Arc::clone(file),
            line,
        }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { file, line: 0 } => f.write_str(file),
            Self::File { file, line } => write!(f, "{file}:{line}"),
            Self::Cluster => f.write_str("cluster"),
            Self::CommandLine => f.write_str("command line"),
        }
    }
}

/// A validation error in a source, with its location and a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigProblem {
    /// The location of the error.
    pub origin: SourceLocation,
    /// The invalid object, such as `Service default/web`. Empty if the error is not about an
    /// identifiable object.
    pub object_name: String,
    /// A description of the error.
    pub message: String,
    /// Advice on how to fix the error.
    pub remedy: String,
    /// If the error is a conflict between two objects, such as over an address, the kind and name
    /// of the second object. Empty otherwise.
    pub conflicting_object_name: String,
}

impl ConfigProblem {
    /// Returns the message after its location and its object, and the remedy.
    pub fn diagnose(&self) -> CauseAndRemedy {
        locate_diagnosis(
            &self.origin,
            &self.object_name,
            CauseAndRemedy::new(&self.message, &self.remedy),
        )
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnose().fmt(f)
    }
}

/// A diagnostic that does not prevent the source from loading, but may surprise the user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigWarning {
    /// The location that the warning refers to.
    pub origin: SourceLocation,
    /// The affected object, such as `Service default/web`. Empty if the warning is not about an
    /// object.
    pub object_name: String,
    /// The text of the warning.
    pub message: String,
    /// The steps that end it. Empty for a note about something that may be intended.
    pub remedy: String,
    /// Whether the object is a Service of type LoadBalancer that has no address because of this error.
    pub withholds_address: bool,
    /// Whether the current version of the object was rejected as invalid.
    pub object_rejected: bool,
    /// Whether the warning is about a configuration entry that cannot work as intended, such as an IPv4
    /// frontend with only IPv6 backends. `naru check` then fails. The agent still loads the source, because
    /// earlier releases did and its other entries work.
    pub fails_config_check: bool,
}

impl ConfigWarning {
    /// Creates a warning about an object that stays in use.
    pub fn new(
        origin: SourceLocation,
        object_name: impl Into<String>,
        diagnosis: CauseAndRemedy,
    ) -> Self {
        Self {
            origin,
            object_name: object_name.into(),
            message: diagnosis.cause,
            remedy: diagnosis.remedy,
            withholds_address: false,
            object_rejected: false,
            fails_config_check: false,
        }
    }

    /// Creates a warning about an object whose current version is not used.
    pub fn new_rejection(
        origin: SourceLocation,
        object_name: impl Into<String>,
        diagnosis: CauseAndRemedy,
    ) -> Self {
        Self {
            object_rejected: true,
            ..Self::new(origin, object_name, diagnosis)
        }
    }

    /// Returns the message after its location and its object, and the remedy.
    pub fn diagnose(&self) -> CauseAndRemedy {
        locate_diagnosis(
            &self.origin,
            &self.object_name,
            CauseAndRemedy::new(&self.message, &self.remedy),
        )
    }

    /// Returns whether the warning reports a Gateway, or a listener of one, that is not served.
    pub fn concerns_unserved_gateway(&self) -> bool {
        self.fails_config_check && self.object_name.starts_with("Gateway ")
    }

    /// Returns whether the warning reports objects that were deleted together with their definition.
    pub fn concerns_deleted_definition(&self) -> bool {
        self.object_name.starts_with("CustomResourceDefinition ")
    }

    /// Returns whether the warning reports an invalid object in a manifest file. Callers treat this
    /// as an error, because the user can fix the file.
    pub fn concerns_rejected_manifest_object(&self) -> bool {
        self.object_rejected && matches!(self.origin, SourceLocation::File { .. })
    }
}

impl fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnose().fmt(f)
    }
}

/// Adds the location and the object to a diagnosis. The result is one line, whatever characters they contain.
fn locate_diagnosis(
    origin: &SourceLocation,
    object: &str,
    diagnosis: CauseAndRemedy,
) -> CauseAndRemedy {
    let CauseAndRemedy { cause, remedy } = match object {
        "" => diagnosis.with_context(origin),
        _ => diagnosis.with_context(object).with_context(origin),
    };
    CauseAndRemedy::new(
        escape_control_characters(&cause),
        escape_control_characters(&remedy),
    )
}

/// Records problems and warnings for one object, adding the object's name and origin to each.
pub(crate) struct ObjectDiagnostics<'a> {
    origin: &'a SourceLocation,
    /// The object's name in messages, such as `Service default/web`.
    object_name: &'a str,
    pub(crate) diagnostics: &'a mut Diagnostics,
}

impl ObjectDiagnostics<'_> {
    pub(crate) fn add_problem(&mut self, message: impl Into<String>, remedy: impl Into<String>) {
        self.diagnostics
            .add_problem(self.origin, self.object_name, message, remedy);
    }

    pub(crate) fn warn(&mut self, message: impl Into<String>) {
        self.diagnostics
            .warn(self.origin, self.object_name, message);
    }

    /// Records a mistake that leaves the object valid.
    pub(crate) fn warn_of_mistake(&mut self, diagnosis: CauseAndRemedy) {
        let warning = ConfigWarning::new(self.origin.clone(), self.object_name, diagnosis);
        self.diagnostics.warnings.push(warning);
    }

    /// Returns a reporter for the same object that attributes its diagnostics to the file and line
    /// in `origin`.
    pub(crate) fn with_origin<'a>(
        &'a mut self,
        origin: &'a SourceLocation,
    ) -> ObjectDiagnostics<'a> {
        self.diagnostics.reporter_for(origin, self.object_name)
    }

    /// Returns the value of `result`, or records its error as a problem and returns `None`.
    pub(crate) fn ok_or_report<T>(&mut self, result: Result<T, ValidationError>) -> Option<T> {
        result
            .map_err(|error| self.add_problem(error.message, error.remedy))
            .ok()
    }

    /// Returns the value of `result`, or records its error, prefixed with the name of `field`, and
    /// returns `None`.
    pub(crate) fn ok_or_report_field<T>(
        &mut self,
        field: &str,
        result: Result<T, ValidationError>,
    ) -> Option<T> {
        self.ok_or_report(result.map_err(|error| ValidationError {
            message: format!("{field}: {}", error.message),
            ..error
        }))
    }
}

/// The validation errors (`problems`) and warnings collected while loading a configuration source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Diagnostics {
    pub(crate) problems: Vec<ConfigProblem>,
    pub(crate) warnings: Vec<ConfigWarning>,
    /// An error for each warning about a configuration entry that cannot work as intended, such as an
    /// IPv4 frontend with only IPv6 backends. These errors are reported only if `problems` cause the
    /// source to be rejected, because such an entry may be the cause.
    misconfigured_entry_problems: Vec<ConfigProblem>,
}

impl Diagnostics {
    pub(crate) fn add_problem(
        &mut self,
        origin: &SourceLocation,
        object: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.add_conflict(origin, object, "", message, remedy);
    }

    /// Records a conflict between two objects as a problem of `object`.
    pub(crate) fn add_conflict(
        &mut self,
        origin: &SourceLocation,
        object: &str,
        conflicts_with: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.problems.push(ConfigProblem {
            origin: origin.clone(),
            object_name: object.to_owned(),
            conflicting_object_name: conflicts_with.to_owned(),
            message: message.into(),
            remedy: remedy.into(),
        });
    }

    pub(crate) fn warn(
        &mut self,
        origin: &SourceLocation,
        object: &str,
        message: impl Into<String>,
    ) {
        self.warnings.push(ConfigWarning::new(
            origin.clone(),
            object,
            CauseAndRemedy::new(message, ""),
        ));
    }

    /// Records a warning about a configuration entry that cannot work as intended. It makes `naru check`
    /// fail, but does not stop the agent from loading the source. See [`ConfigWarning::fails_config_check`].
    pub(crate) fn warn_of_misconfigured_entry(
        &mut self,
        origin: &SourceLocation,
        object: &str,
        message: &str,
        remedy: &str,
    ) {
        self.warnings.push(ConfigWarning {
            fails_config_check: true,
            ..ConfigWarning::new(origin.clone(), object, CauseAndRemedy::new(message, remedy))
        });
        self.misconfigured_entry_problems.push(ConfigProblem {
            origin: origin.clone(),
            object_name: object.to_owned(),
            conflicting_object_name: String::new(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
        });
    }

    /// Returns a reporter that records diagnostics for the given object.
    pub(crate) fn reporter_for<'a>(
        &'a mut self,
        origin: &'a SourceLocation,
        object: &'a str,
    ) -> ObjectDiagnostics<'a> {
        ObjectDiagnostics {
            origin,
            object_name: object,
            diagnostics: self,
        }
    }

    /// Appends the problems and warnings of `other`.
    pub(crate) fn extend_from(&mut self, other: &Self) {
        self.problems.extend_from_slice(&other.problems);
        self.warnings.extend_from_slice(&other.warnings);
    }

    /// Returns `desired` with the warnings, or an error if any problem was recorded.
    pub(crate) fn into_result(mut self, desired: DesiredState) -> LoadResult {
        if self.problems.is_empty() {
            let mut loaded = LoadedSource {
                desired,
                ..LoadedSource::default()
            };
            loaded.add_warnings(self.warnings);
            Ok(loaded)
        } else {
            self.problems.append(&mut self.misconfigured_entry_problems);
            self.problems.sort();
            self.problems.dedup();
            Err(RejectedSource {
                problems: self.problems,
            })
        }
    }
}
