//! The objects of one kind, as a watch tells of them, and as they were when they were valid.

use std::{
    borrow::Cow,
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::{self, Event};

use super::kube_error::{answer, causes};
use crate::{
    Note,
    object::{Key, Object, Sourced},
};

/// HTTP's status of a kind that is not installed.
pub(super) const NOT_FOUND: u16 = 404;
/// The same of one that this account may not list.
pub(super) const FORBIDDEN: u16 = 403;
/// The same of a watch that asks for what is not remembered any more.
const EXPIRED: u16 = 410;

/// The objects of one kind.
#[derive(Debug)]
pub(super) struct Table<T> {
    /// What HTTP's status is where there are none, and need not be.
    pub(super) absent: &'static [u16],
    /// As the API server has them.
    objects: BTreeMap<Key, Arc<Sourced<T>>>,
    /// What counts in place of those that are not valid and never were.
    bare: BTreeMap<Key, Arc<Sourced<T>>>,
    /// What those counted as the last time that did not count as they are here; none: as nothing.
    former: BTreeMap<Key, Option<Arc<Sourced<T>>>>,
    /// A list that is not complete yet.
    coming: BTreeMap<Key, Arc<Sourced<T>>>,
    /// Whether there has been a complete one.
    pub(super) listed: bool,
    /// What is wrong with its watch.
    pub(super) error: Option<String>,
}

/// What a watch told of objects of one kind.
pub(super) type Told<T> = Result<Event<Named<T>>, watcher::Error>;

/// An object by its name.
pub(super) type Named<T> = (Key, Arc<Sourced<T>>);

/// What counts in place of an object that is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Instead {
    /// What it was when it was.
    Former,
    /// What is left without that which may be wrong.
    Bare,
    /// Nothing.
    Nothing,
}

/// By what messages call an object.
pub(super) type Refused = BTreeMap<String, Instead>;

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            absent: &[],
            objects: BTreeMap::new(),
            bare: BTreeMap::new(),
            former: BTreeMap::new(),
            coming: BTreeMap::new(),
            listed: false,
            error: None,
        }
    }
}

impl<T: Object> Table<T> {
    pub(super) fn kind(&self) -> Cow<'static, str> {
        T::kind_name()
    }

    /// Makes these its objects. Of two of one name that one counts which did before, or else the first.
    pub(super) fn read(&mut self, objects: &[Arc<Sourced<T>>], notes: &mut Vec<Note>) {
        let _ = self.take(Ok(Event::Init));
        for object in objects {
            let key = object.object.key();
            let Some(first) = self.coming.get_mut(&key) else {
                self.coming.insert(key, Arc::clone(object));
                continue;
            };
            let mut other = Arc::clone(object);
            let counted = self.objects.get(&key);
            if counted.is_some_and(|it| it.origin == object.origin) {
                std::mem::swap(first, &mut other);
            }
            notes.push(Note {
                origin: other.origin.clone(),
                object: label::<T>(&key),
                what: format!(
                    "it is already defined at {}; remove or rename one of the two; until then it \
                     is ignored",
                    first.origin
                ),
                refused: true,
            });
        }
        let _ = self.take(Ok(Event::InitDone));
    }

    /// Takes what its watch told; says whether anything is another now.
    pub(super) fn take(&mut self, told: Told<T>) -> bool {
        match told {
            Ok(Event::Init) => self.coming.clear(),
            Ok(Event::InitApply((name, object))) => {
                self.coming.insert(name, object);
            }
            Ok(Event::InitDone) => {
                let before = std::mem::take(&mut self.objects);
                self.objects = std::mem::take(&mut self.coming);
                for name in self.objects.keys().filter(|it| !before.contains_key(it)) {
                    self.former.entry(name.clone()).or_insert(None);
                }
                for (name, object) in before {
                    self.former.entry(name).or_insert(Some(object));
                }
                // What counted as nothing and is nothing now.
                let objects = &self.objects;
                self.former
                    .retain(|name, it| it.is_some() || objects.contains_key(name));
                (self.listed, self.error) = (true, None);
                return true;
            }
            Ok(Event::Apply((name, object))) => {
                let before = self.objects.insert(name.clone(), object);
                self.former.entry(name).or_insert(before);
                return true;
            }
            Ok(Event::Delete((name, _))) => {
                let before = self.objects.remove(&name);
                let was_there = before.is_some();
                match self.former.entry(name) {
                    Entry::Vacant(entry) => {
                        entry.insert(before);
                    }
                    Entry::Occupied(entry) if entry.get().is_none() => {
                        entry.remove();
                    }
                    Entry::Occupied(_) => {}
                }
                return was_there;
            }
            // Its objects were deleted before the kind was.
            Err(error) if self.objects.is_empty() && is_one_of(&error, self.absent) => {
                let known = std::mem::replace(&mut self.listed, true);
                return self.error.take().is_some() || !known;
            }
            // It has fallen behind, and lists them all again, which is no fault.
            Err(watcher::Error::WatchError(status)) if status.code == EXPIRED => {}
            Err(error) => {
                let error = said(&error);
                let differs = self.error.as_ref().is_none_or(|it| !is_alike(it, &error));
                if differs {
                    self.error = Some(error);
                }
                return differs;
            }
        }
        false
    }

    /// The objects as the API server has them, also those that are not valid.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Sourced<T>>> {
        self.objects.values()
    }

    /// The object that messages call so.
    fn find(&self, label: &str) -> Option<(&Key, &Arc<Sourced<T>>)> {
        let name = label.strip_prefix(&*T::kind_name())?.strip_prefix(' ')?;
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        self.objects.get_key_value(&Key {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Whether there is one.
    pub(super) fn has(&self, label: &str) -> bool {
        self.find(label).is_some()
    }

    /// The objects that count.
    pub(super) fn counting(&self, refused: &Refused) -> Vec<Arc<Sourced<T>>> {
        let objects = self.objects.iter();
        let counting = objects.filter_map(|(name, object)| self.instead(name, object, refused));
        counting.cloned().collect()
    }

    fn instead<'a>(
        &'a self,
        key: &Key,
        object: &'a Arc<Sourced<T>>,
        refused: &Refused,
    ) -> Option<&'a Arc<Sourced<T>>> {
        if refused.is_empty() {
            return Some(object);
        }
        match refused.get(&label::<T>(key)) {
            None => Some(object),
            Some(Instead::Former) => self.valid(key, object),
            Some(Instead::Bare) => self.bare.get(key),
            Some(Instead::Nothing) => None,
        }
    }

    /// What an object counted as the last time.
    fn valid<'a>(&'a self, name: &Key, object: &'a Arc<Sourced<T>>) -> Option<&'a Arc<Sourced<T>>> {
        match self.former.get(name) {
            Some(former) => former.as_ref(),
            None => Some(object),
        }
    }

    /// Remembers which ones counted.
    pub(super) fn keep(&mut self, refused: &Refused) {
        let objects = self.objects.iter().filter(|_| !refused.is_empty());
        let others = objects.filter_map(|(name, object)| {
            let counts = match refused.get(&label::<T>(name)) {
                // It never was in that state: what is left of it is worked out anew each time.
                Some(Instead::Bare) => None,
                _ => self.instead(name, object, refused),
            };
            let same = counts.is_some_and(|it| Arc::ptr_eq(it, object));
            (!same).then(|| (name.clone(), counts.cloned()))
        });
        self.former = others.collect();
        let former = &self.former;
        self.bare.retain(|name, _| former.contains_key(name));
    }

    /// Makes what is left of what is called so; false where nothing is.
    pub(super) fn strip(
        &mut self,
        label: &str,
        strip: impl FnOnce(&Sourced<T>) -> Option<T>,
    ) -> bool {
        let bare = self.find(label).and_then(|(name, whole)| {
            let (origin, object) = (whole.origin.clone(), strip(whole)?);
            Some((name.clone(), Arc::new(Sourced { origin, object })))
        });
        let is_left = bare.is_some();
        self.bare.extend(bare);
        is_left
    }

    /// Since when what is called so asks for what it does.
    pub(super) fn since(&self, label: &str) -> Option<&Time> {
        self.find(label)?.1.object.since()
    }

    /// Whether what is called so is the very one that was valid; none where none was.
    pub(super) fn was_valid(&self, label: &str) -> Option<bool> {
        let (name, now) = self.find(label)?;
        Some(Arc::ptr_eq(self.valid(name, now)?, now))
    }
}

/// What messages call an object.
pub(super) fn label<T: Object>(key: &Key) -> String {
    format!("{} {key}", T::kind_name())
}

pub(super) fn is_one_of(error: &watcher::Error, absent: &[u16]) -> bool {
    let listing = match error {
        watcher::Error::InitialListFailed(error) => error,
        watcher::Error::WatchStartFailed(error) => error,
        _ => return false,
    };
    matches!(listing, kube::Error::Api(status) if absent.contains(&status.code))
}

/// What an error says, in one line.
fn said(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => causes(error),
        watcher::Error::WatchError(status) => answer(status),
        watcher::Error::NoResourceVersion => error.to_string(),
    }
}

/// Whether two errors say the same but for how long it has been so.
fn is_alike(one: &str, other: &str) -> bool {
    let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    words(one) == words(other)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Namespace;

    use super::*;
    use crate::Origin;

    fn thing(name: &str) -> (Key, Arc<Sourced<Namespace>>) {
        let mut object = Namespace::default();
        object.metadata.name = Some(name.to_owned());
        let origin = Origin::Cluster;
        (object.key(), Arc::new(Sourced { origin, object }))
    }

    fn applied(of: &str) -> Told<Namespace> {
        Ok(Event::Apply(thing(of)))
    }

    fn deleted(of: &str) -> Told<Namespace> {
        Ok(Event::Delete(thing(of)))
    }

    #[test]
    fn of_what_came_and_went_nothing_is_remembered_and_of_what_counted_all() {
        let mut table = Table::default();
        table.take(applied("kept"));
        table.keep(&Refused::new());
        table.take(applied("kept"));
        assert_eq!(table.was_valid("Namespace kept"), Some(false));
        // Where nothing is valid for long, names come and go.
        for n in 0..100 {
            table.take(applied(&n.to_string()));
            table.take(deleted(&n.to_string()));
            table.take(Ok(Event::Init));
            table.take(applied(&n.to_string()));
            table.take(Ok(Event::InitDone));
        }
        assert_eq!(table.former.len(), 1, "{:?}", table.former);
        table.take(applied("kept"));
        assert_eq!(table.was_valid("Namespace kept"), Some(false));
        table.take(deleted("kept"));
        table.take(applied("kept"));
        assert_eq!(
            table.was_valid("Namespace kept"),
            Some(false),
            "it was another"
        );
    }
}
