//! Stores the current and the last valid versions of the objects of one kind.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::{self, Event};
use lb_model::CauseAndRemedy;

use serde::{Serialize, de::DeserializeOwned};

use super::kube_error::{format_kube_error, format_status};
use crate::{
    ConfigWarning, SourceLocation,
    kubernetes::ChangedObjects,
    object::{KubeObject, ObjectFilter, ObjectKey, WithOrigin},
};

/// Objects as JSON, by `Kind namespace/name`.
pub(super) type ObjectsByName = BTreeMap<String, serde_json::Value>;

/// The HTTP status returned for a kind whose CRD is not installed.
pub(super) const NOT_FOUND: u16 = 404;
/// The HTTP status returned when the service account may not list a kind.
pub(super) const FORBIDDEN: u16 = 403;
/// The HTTP status (410 Gone) returned when the resource version of a watch has expired.
const RESOURCE_VERSION_EXPIRED: u16 = 410;

/// The word before the name of a vanished object in [`ObjectsByName`].
const VANISHED_PREFIX: &str = "vanished ";

/// The cached Kubernetes objects of one kind, the replacements for the invalid ones, and the state
/// of their watch.
#[derive(Debug)]
pub(super) struct ObjectTable<T> {
    /// HTTP status codes that mean that this optional kind is unavailable, and are not errors.
    pub(super) http_codes_meaning_kind_unavailable: &'static [u16],
    /// The function that tests whether the old and the new version of an object are equivalent for Naru. If
    /// they are, the watch event with the new version is ignored.
    pub(super) are_versions_equivalent: fn(&WithOrigin<T>, &WithOrigin<T>) -> bool,
    /// The keys of the objects that have changed since the last validation. `None` if all were listed anew.
    changed_keys: Option<BTreeSet<ObjectKey>>,
    /// Whether objects stay in use after they were deleted together with their CustomResourceDefinition.
    pub(super) outlives_definition: bool,
    /// The current objects, as the API server or the manifests have them, and the vanished ones.
    objects: BTreeMap<ObjectKey, Arc<WithOrigin<T>>>,
    /// The keys of those `objects` that were deleted together with their CustomResourceDefinition.
    vanished: BTreeSet<ObjectKey>,
    /// Copies of invalid objects without their possibly invalid fields, used when an object has no
    /// usable last valid version.
    copies_without_invalid_fields: BTreeMap<ObjectKey, Arc<WithOrigin<T>>>,
    /// The last valid version of each object that has since changed or was rejected. `None` means
    /// that the object has no valid version. The map's code is compiled for every kind, and that of a
    /// B-tree is several times larger.
    last_valid_versions: HashMap<ObjectKey, Option<Arc<WithOrigin<T>>>>,
    /// The objects received so far from a list request that is still in progress.
    objects_of_list_request_in_progress: BTreeMap<ObjectKey, Arc<WithOrigin<T>>>,
    /// The error message for each object whose current version cannot be decoded. `objects` keeps the
    /// previous version of such an object, if there is one.
    decode_errors: BTreeMap<ObjectKey, String>,
    /// The errors of the undecodable objects received so far from a list request that is still in progress.
    decode_errors_of_list_request_in_progress: BTreeMap<ObjectKey, String>,
    /// Whether the initial list has completed.
    pub(super) synced: bool,
    /// The current error of the watch, if it is failing.
    pub(super) watch_error: Option<String>,
}

/// An event or an error from the watch of one kind.
pub(super) type WatchResult<T> = Result<Event<KeyedObject<T>>, watcher::Error>;

type ObjectsWithOrigin<T> = Vec<Arc<WithOrigin<T>>>;

/// An object paired with its namespace and name.
pub(super) type KeyedObject<T> = (ObjectKey, Arc<WithOrigin<T>>);

/// An object from the API server, or its key and the reason why it cannot be decoded.
pub(super) type DecodedObject<T> = Result<KeyedObject<T>, (ObjectKey, String)>;

/// The replacement that is translated in place of an invalid object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InvalidObjectFallback {
    /// Replace the invalid object with its last valid version.
    LastValid,
    /// Replace the invalid object with a copy that lacks its possibly invalid fields.
    Sanitized,
    /// Omit the invalid object from the configuration, without a replacement.
    Ignored,
}

/// The replacement selected for each invalid object, keyed by `Kind namespace/name`.
pub(super) type FallbacksByObjectName = BTreeMap<String, InvalidObjectFallback>;

impl<T> Default for ObjectTable<T> {
    fn default() -> Self {
        Self {
            http_codes_meaning_kind_unavailable: &[],
            are_versions_equivalent: |_, _| false,
            changed_keys: None,
            outlives_definition: false,
            objects: BTreeMap::new(),
            vanished: BTreeSet::new(),
            copies_without_invalid_fields: BTreeMap::new(),
            last_valid_versions: HashMap::new(),
            objects_of_list_request_in_progress: BTreeMap::new(),
            decode_errors: BTreeMap::new(),
            decode_errors_of_list_request_in_progress: BTreeMap::new(),
            synced: false,
            watch_error: None,
        }
    }
}

impl<T: KubeObject> ObjectTable<T> {
    pub(super) fn kind_name(&self) -> Cow<'static, str> {
        T::kind_name()
    }

    /// Replaces the objects by those of manifests, and records only the differences as changes. A missing object
    /// keeps its last valid version if `should_keep` accepts that.
    ///
    /// Adds a warning for each duplicate name. Of two duplicates, the one at the place of the stored object wins, or
    /// else the first.
    pub(super) fn replace_all(
        &mut self,
        objects: &[Arc<WithOrigin<T>>],
        should_keep: ObjectFilter<'_>,
        warnings: &mut Vec<ConfigWarning>,
    ) {
        // An object stays at its address until its file is parsed again, so most objects need no key.
        let stored = self.objects.iter();
        let mut unlisted: HashMap<_, _> = stored
            .map(|(key, object)| (Arc::as_ptr(object), key))
            .collect();
        let mut added: Vec<_> = objects
            .iter()
            .filter(|object| unlisted.remove(&Arc::as_ptr(object)).is_none())
            .map(|object| (object.object.key(), object))
            .collect();
        let mut missing: BTreeSet<ObjectKey> = unlisted.into_values().cloned().collect();
        added.sort_by_cached_key(|(key, object)| {
            let stored = self.objects.get(key);
            stored.is_none_or(|stored| stored.origin != object.origin)
        });
        for (key, object) in added {
            match self.objects.get(&key) {
                Some(first) if !missing.remove(&key) => {
                    warnings.push(warn_of_duplicate(&key, first, object));
                }
                _ => self.insert_object(key, Arc::clone(object)),
            }
        }
        for key in missing {
            self.remove_or_revert_object(key, should_keep);
        }
    }

    /// Reverts an object to its last valid version if `should_keep` accepts that, and otherwise removes it.
    fn remove_or_revert_object(&mut self, key: ObjectKey, should_keep: ObjectFilter<'_>) {
        let Some(current) = self.objects.get(&key) else {
            return;
        };
        // An object that was never valid may be in use without its invalid fields.
        let version = self.last_valid_version(&key, current).unwrap_or(current);
        if !should_keep(&**version) {
            self.remove_object(key);
        } else if !Arc::ptr_eq(version, current) {
            self.insert_object(key, Arc::clone(version));
        }
    }

    fn insert_object(&mut self, key: ObjectKey, object: Arc<WithOrigin<T>>) {
        self.record_change(&key);
        self.vanished.remove(&key);
        let before = self.objects.insert(key.clone(), object);
        self.last_valid_versions.entry(key).or_insert(before);
    }

    /// Removes an object, and returns whether it has existed.
    fn remove_object(&mut self, key: ObjectKey) -> bool {
        self.vanished.remove(&key);
        let before = self.objects.remove(&key);
        let existed = before.is_some();
        if existed {
            self.record_change(&key);
        }
        match self.last_valid_versions.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(before);
            }
            Entry::Occupied(entry) if entry.get().is_none() => {
                entry.remove();
            }
            Entry::Occupied(_) => {}
        }
        existed
    }

    /// Applies a watch event whose object may be undecodable. Such an object keeps its previous
    /// version. Returns whether anything changed.
    pub(super) fn apply_decoded_event(
        &mut self,
        event: Result<Event<DecodedObject<T>>, watcher::Error>,
    ) -> bool {
        let stored = |key: &ObjectKey| Some((key.clone(), Arc::clone(self.objects.get(key)?)));
        let mut errors_changed = false;
        let event = match event {
            Err(error) => return self.apply_event(Err(error)),
            Ok(Event::Init) => {
                self.decode_errors_of_list_request_in_progress.clear();
                Some(Event::Init)
            }
            Ok(Event::InitApply(Ok(object))) => Some(Event::InitApply(object)),
            Ok(Event::InitApply(Err((key, error)))) => {
                let previous = stored(&key);
                self.decode_errors_of_list_request_in_progress
                    .insert(key, error);
                previous.map(Event::InitApply)
            }
            Ok(Event::InitDone) => {
                self.decode_errors =
                    std::mem::take(&mut self.decode_errors_of_list_request_in_progress);
                Some(Event::InitDone)
            }
            Ok(Event::Apply(Ok(object))) => {
                errors_changed = self.decode_errors.remove(&object.0).is_some();
                Some(Event::Apply(object))
            }
            Ok(Event::Apply(Err((key, error)))) => {
                self.decode_errors.insert(key, error);
                return true;
            }
            Ok(Event::Delete(Ok((key, _)) | Err((key, _)))) => {
                errors_changed = self.decode_errors.remove(&key).is_some();
                stored(&key).map(Event::Delete)
            }
        };
        event.is_some_and(|event| self.apply_event(Ok(event))) || errors_changed
    }

    /// Returns a warning for each object whose current version cannot be decoded.
    pub(super) fn decode_warnings(&self) -> impl Iterator<Item = ConfigWarning> {
        self.decode_errors.iter().map(|(key, error)| {
            let consequence = match self.objects.contains_key(key) {
                true => "Naru keeps using its last valid version",
                false => "until then it is ignored",
            };
            let remedy = format!("correct that field, or delete the object; {consequence}");
            ConfigWarning::new_rejection(
                SourceLocation::Cluster,
                format_kind_and_name::<T>(key),
                CauseAndRemedy::new(error, remedy),
            )
        })
    }

    /// Applies a watch event or error. Returns whether the objects or the state of the watch
    /// changed.
    pub(super) fn apply_event(&mut self, event: WatchResult<T>) -> bool {
        // The watch may have missed the deletions that precede that of the definition.
        let lacks_definition = self.outlives_definition
            && (event.as_ref()).is_err_and(|error| has_status_code(error, &[NOT_FOUND]));
        let has_vanished = lacks_definition && self.vanished.len() < self.objects.len();
        if has_vanished {
            self.vanished = self.objects.keys().cloned().collect();
        }
        match event {
            Ok(Event::Init) => self.objects_of_list_request_in_progress.clear(),
            Ok(Event::InitApply((name, object))) => {
                self.objects_of_list_request_in_progress
                    .insert(name, object);
            }
            Ok(Event::InitDone) => {
                let before = std::mem::take(&mut self.objects);
                self.objects = std::mem::take(&mut self.objects_of_list_request_in_progress);
                self.vanished.retain(|key| !self.objects.contains_key(key));
                let vanished = before.iter().filter(|(key, _)| self.vanished.contains(key));
                (self.objects)
                    .extend(vanished.map(|(key, object)| (key.clone(), Arc::clone(object))));
                for name in self.objects.keys().filter(|key| !before.contains_key(key)) {
                    self.last_valid_versions.entry(name.clone()).or_insert(None);
                }
                for (name, object) in before {
                    self.last_valid_versions.entry(name).or_insert(Some(object));
                }
                // Forget deleted objects that never had a valid version.
                let objects = &self.objects;
                self.last_valid_versions
                    .retain(|name, version| version.is_some() || objects.contains_key(name));
                (self.synced, self.changed_keys, self.watch_error) = (true, None, None);
                return true;
            }
            Ok(Event::Apply((name, object))) => {
                let stored = self.objects.get(&name);
                if stored.is_some_and(|stored| (self.are_versions_equivalent)(stored, &object)) {
                    return false;
                }
                self.insert_object(name, object);
                return true;
            }
            Ok(Event::Delete((name, _))) => return self.remove_object(name),
            // An optional kind is unavailable. If its CRD was removed, its objects were deleted
            // first.
            Err(error)
                if self.objects.len() == self.vanished.len()
                    && has_status_code(&error, self.http_codes_meaning_kind_unavailable) =>
            {
                let was_synced = std::mem::replace(&mut self.synced, true);
                return self.watch_error.take().is_some() || !was_synced || has_vanished;
            }
            // The watch has fallen behind and lists all objects again. This is not an error.
            Err(watcher::Error::WatchError(status)) if status.code == RESOURCE_VERSION_EXPIRED => {}
            Err(error) => {
                let error = format_watch_error(&error);
                let differs = self
                    .watch_error
                    .as_ref()
                    .is_none_or(|previous| !equal_ignoring_digits(previous, &error));
                if differs {
                    self.watch_error = Some(error);
                }
                return differs;
            }
        }
        false
    }

    /// Returns the current version of every object, including invalid ones.
    pub(super) fn current_objects(&self) -> impl Iterator<Item = &Arc<WithOrigin<T>>> {
        self.objects.values()
    }

    /// Records that an object was deleted together with its definition. Returns whether anything changed.
    pub(super) fn mark_vanished(&mut self, key: ObjectKey) -> bool {
        self.decode_errors.remove(&key).is_some()
            | (self.objects.contains_key(&key) && self.vanished.insert(key))
    }

    /// Adds an object that has vanished before this process started, unless it exists again.
    pub(super) fn restore_vanished(&mut self, object: T) {
        let (key, origin) = (object.key(), SourceLocation::Cluster);
        if !self.objects.contains_key(&key) {
            self.record_change(&key);
            self.vanished.insert(key.clone());
            self.objects
                .insert(key, Arc::new(WithOrigin { origin, object }));
        }
    }

    /// Removes the object named by `label` (`Kind namespace/name`), if it has vanished.
    pub(super) fn forget_vanished(&mut self, label: &str) {
        if let Some((key, _)) = self.find_by_display_name(label)
            && self.vanished.contains(key)
        {
            self.remove_object(key.clone());
        }
    }

    /// Returns the objects that were deleted together with their definition, and stay in use.
    pub(super) fn list_vanished(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<WithOrigin<T>>)> {
        let keys = self.vanished.iter();
        keys.filter_map(|key| self.objects.get_key_value(key))
    }

    /// Returns the objects that the API server has.
    pub(super) fn list_existing(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<WithOrigin<T>>)> {
        let objects = self.objects.iter();
        objects.filter(|(key, _)| !self.vanished.contains(key))
    }

    fn record_change(&mut self, key: &ObjectKey) {
        if let Some(keys) = &mut self.changed_keys {
            keys.insert(key.clone());
        }
    }

    /// Returns whether any object has changed since the last validation.
    pub(super) fn has_changed(&self) -> bool {
        self.changed_keys
            .as_ref()
            .is_none_or(|keys| !keys.is_empty())
    }

    /// Returns the changes since the last validation. Returns `None` if all objects were listed anew, or if
    /// that validation has chosen one of the `fallbacks` for a changed object.
    pub(super) fn list_changes(
        &self,
        fallbacks: &FallbacksByObjectName,
    ) -> Option<ChangedObjects<T>> {
        let keys = self.changed_keys.as_ref()?.iter();
        if keys
            .clone()
            .any(|key| fallbacks.contains_key(&format_kind_and_name::<T>(key)))
        {
            return None;
        }
        let removed = keys
            .clone()
            .filter_map(|key| self.last_valid_versions.get(key)?.clone());
        let added = keys.filter_map(|key| self.objects.get(key).cloned());
        Some(ChangedObjects {
            removed: removed.collect(),
            added: added.collect(),
        })
    }

    /// Looks up an object by its kind and name, written as in `Service default/web`.
    pub(super) fn find_by_display_name(
        &self,
        label: &str,
    ) -> Option<(&ObjectKey, &Arc<WithOrigin<T>>)> {
        let name = label.strip_prefix(&*T::kind_name())?.strip_prefix(' ')?;
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        self.objects.get_key_value(&ObjectKey {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns whether the object named by `label`, such as `Service default/web`, exists.
    pub(super) fn contains(&self, label: &str) -> bool {
        self.find_by_display_name(label).is_some()
    }

    /// Returns the objects to translate. Each invalid object is omitted or replaced by an earlier
    /// or reduced version, as `fallbacks` specifies.
    pub(super) fn valid_objects_and_fallbacks(
        &self,
        fallbacks: &FallbacksByObjectName,
    ) -> ObjectsWithOrigin<T> {
        let objects = self.objects.iter();
        let effective = objects
            .filter_map(|(name, object)| self.current_or_fallback_version(name, object, fallbacks));
        effective.cloned().collect()
    }

    pub(super) fn current_or_fallback_version<'a>(
        &'a self,
        key: &ObjectKey,
        object: &'a Arc<WithOrigin<T>>,
        fallbacks: &FallbacksByObjectName,
    ) -> Option<&'a Arc<WithOrigin<T>>> {
        if fallbacks.is_empty() {
            return Some(object);
        }
        match fallbacks.get(&format_kind_and_name::<T>(key)) {
            None => Some(object),
            Some(InvalidObjectFallback::LastValid) => self.last_valid_version(key, object),
            Some(InvalidObjectFallback::Sanitized) => self.copies_without_invalid_fields.get(key),
            Some(InvalidObjectFallback::Ignored) => None,
        }
    }

    /// Returns the last valid version of an object, which may be the current one.
    fn last_valid_version<'a>(
        &'a self,
        name: &ObjectKey,
        object: &'a Arc<WithOrigin<T>>,
    ) -> Option<&'a Arc<WithOrigin<T>>> {
        match self.last_valid_versions.get(name) {
            Some(last_valid) => last_valid.as_ref(),
            None => Some(object),
        }
    }

    /// Returns the last valid version of each object that has one.
    pub(super) fn list_last_valid_versions(&self) -> impl Iterator<Item = &Arc<WithOrigin<T>>> {
        let objects = self.objects.iter();
        let unchanged = objects.filter(|(key, _)| !self.last_valid_versions.contains_key(key));
        let earlier = self.last_valid_versions.values().flatten();
        unchanged.map(|(_, object)| object).chain(earlier)
    }

    /// Records, after a successful validation, the last valid version of each object. This is the
    /// object's current version, unless `fallbacks` lists the object as invalid.
    pub(super) fn record_valid_versions(&mut self, fallbacks: &FallbacksByObjectName) {
        self.changed_keys = Some(BTreeSet::new());
        let objects = fallbacks
            .keys()
            .filter_map(|label| self.find_by_display_name(label));
        let replaced = objects.filter_map(|(name, object)| {
            let accepted = match fallbacks.get(&format_kind_and_name::<T>(name)) {
                // A sanitized version never existed in the cluster, so it is recomputed every time.
                Some(InvalidObjectFallback::Sanitized) => None,
                _ => self.current_or_fallback_version(name, object, fallbacks),
            };
            let is_current = accepted.is_some_and(|version| Arc::ptr_eq(version, object));
            (!is_current).then(|| (name.clone(), accepted.cloned()))
        });
        self.last_valid_versions = replaced.collect();
        let last_valid = &self.last_valid_versions;
        self.copies_without_invalid_fields
            .retain(|name, _| last_valid.contains_key(name));
    }

    /// Calls `sanitize` to remove the invalid fields from the object named by `label` (`Kind
    /// namespace/name`), and stores the resulting copy. Returns `false` if there is no such object or
    /// `sanitize` returns `None`.
    pub(super) fn store_copy_without_invalid_fields(
        &mut self,
        label: &str,
        sanitize: impl FnOnce(&WithOrigin<T>) -> Option<T>,
    ) -> bool {
        let sanitized = self
            .find_by_display_name(label)
            .and_then(|(name, original)| {
                let (origin, object) = (original.origin.clone(), sanitize(original)?);
                Some((name.clone(), Arc::new(WithOrigin { origin, object })))
            });
        let is_sanitized = sanitized.is_some();
        self.copies_without_invalid_fields.extend(sanitized);
        is_sanitized
    }

    /// Returns the time of the last spec change of the object named by `label`
    /// (`Kind namespace/name`).
    pub(super) fn last_spec_change_time(&self, label: &str) -> Option<&Time> {
        self.find_by_display_name(label)?.1.object.last_modified()
    }

    /// Returns whether the object named by `label` (`Kind namespace/name`) is unchanged since it
    /// last passed validation, or `None` if it never passed.
    pub(super) fn is_unchanged_since_last_valid(&self, label: &str) -> Option<bool> {
        let (name, current) = self.find_by_display_name(label)?;
        Some(Arc::ptr_eq(
            self.last_valid_version(name, current)?,
            current,
        ))
    }
}

impl<T: KubeObject + Serialize + DeserializeOwned> ObjectTable<T> {
    /// Adds the vanished objects, and the last valid version of each rejected one, to `objects`. Call it after a
    /// validation.
    pub(super) fn export_last_valid_versions(&self, objects: &mut ObjectsByName) {
        for (key, vanished) in self.list_vanished() {
            let label = format!("{VANISHED_PREFIX}{}", format_kind_and_name::<T>(key));
            let json = serde_json::to_value(&vanished.object).ok();
            objects.extend(json.map(|json| (label, json)));
        }
        for (key, version) in &self.last_valid_versions {
            let json =
                (version.as_ref()).and_then(|version| serde_json::to_value(&version.object).ok());
            objects.extend(json.map(|json| (format_kind_and_name::<T>(key), json)));
        }
    }

    /// Takes the vanished objects and the last valid versions of this kind from `saved`. An object that was
    /// deleted and created again has another UID, and no earlier version.
    pub(super) fn restore_last_valid_versions(&mut self, saved: &ObjectsByName) {
        let prefix = format!("{VANISHED_PREFIX}{} ", T::kind_name());
        let vanished = saved.iter().filter(|(label, _)| label.starts_with(&prefix));
        for object in vanished.filter_map(|(_, json)| T::deserialize(json).ok()) {
            self.restore_vanished(object);
        }
        for (label, json) in saved {
            if let Some((key, current)) = self.find_by_display_name(label)
                && let Ok(current_json) = serde_json::to_value(&current.object)
                && current_json["metadata"]["uid"] == json["metadata"]["uid"]
                && let Ok(object) = T::deserialize(json)
            {
                let origin = current.origin.clone();
                let version = Arc::new(WithOrigin { origin, object });
                self.last_valid_versions.insert(key.clone(), Some(version));
            }
        }
    }
}

/// Returns the kind and name that identify an object in messages, such as `Service default/web`.
pub(super) fn format_kind_and_name<T: KubeObject>(key: &ObjectKey) -> String {
    format!("{} {key}", T::kind_name())
}

fn warn_of_duplicate<T: KubeObject>(
    key: &ObjectKey,
    first: &WithOrigin<T>,
    duplicate: &WithOrigin<T>,
) -> ConfigWarning {
    let diagnosis = CauseAndRemedy::new(
        format!("it is already defined at {}", first.origin),
        "remove or rename one of the two; until then it is ignored",
    );
    ConfigWarning::new_rejection(
        duplicate.origin.clone(),
        format_kind_and_name::<T>(key),
        diagnosis,
    )
}

pub(super) fn has_status_code(error: &watcher::Error, codes: &[u16]) -> bool {
    let listing = match error {
        watcher::Error::InitialListFailed(error) => error,
        watcher::Error::WatchStartFailed(error) => error,
        _ => return false,
    };
    matches!(listing, kube::Error::Api(status) if codes.contains(&status.code))
}

/// Formats a watch error as a single line.
fn format_watch_error(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => format_kube_error(error),
        watcher::Error::WatchError(status) => format_status(status),
        watcher::Error::NoResourceVersion => error.to_string(),
    }
}

/// Returns whether two error messages are equal apart from numbers, such as elapsed times.
fn equal_ignoring_digits(left: &str, right: &str) -> bool {
    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    without_digits(left) == without_digits(right)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Namespace;

    use super::*;

    fn keyed_namespace(name: &str) -> (ObjectKey, Arc<WithOrigin<Namespace>>) {
        let mut object = Namespace::default();
        object.metadata.name = Some(name.to_owned());
        let origin = SourceLocation::Cluster;
        (object.key(), Arc::new(WithOrigin { origin, object }))
    }

    fn apply_event(name: &str) -> WatchResult<Namespace> {
        Ok(Event::Apply(keyed_namespace(name)))
    }

    fn delete_event(name: &str) -> WatchResult<Namespace> {
        Ok(Event::Delete(keyed_namespace(name)))
    }

    #[test]
    fn objects_deleted_before_validation_are_forgotten_but_last_valid_versions_are_kept() {
        let mut table = ObjectTable::default();
        table.apply_event(apply_event("kept"));
        table.record_valid_versions(&FallbacksByObjectName::new());
        table.apply_event(apply_event("kept"));
        assert_eq!(
            table.is_unchanged_since_last_valid("Namespace kept"),
            Some(false)
        );
        // Objects are created and deleted during a long period without a successful validation.
        for n in 0..100 {
            table.apply_event(apply_event(&n.to_string()));
            table.apply_event(delete_event(&n.to_string()));
            table.apply_event(Ok(Event::Init));
            table.apply_event(apply_event(&n.to_string()));
            table.apply_event(Ok(Event::InitDone));
        }
        assert_eq!(
            table.last_valid_versions.len(),
            1,
            "{:?}",
            table.last_valid_versions
        );
        table.apply_event(apply_event("kept"));
        assert_eq!(
            table.is_unchanged_since_last_valid("Namespace kept"),
            Some(false)
        );
        table.apply_event(delete_event("kept"));
        table.apply_event(apply_event("kept"));
        assert_eq!(
            table.is_unchanged_since_last_valid("Namespace kept"),
            Some(false),
            "the recreated object is not the last valid version"
        );
    }
}
