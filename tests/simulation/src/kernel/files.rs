//! File descriptors and edge-triggered epoll, with eventfd and timerfd.
//!
//! Each simulated file has a real descriptor, so that the numbers of both kinds never collide.

use std::{
    collections::BTreeMap,
    fs,
    ops::{Index, IndexMut},
    os::fd::{AsRawFd, RawFd},
    time::Duration,
};

use nix::{errno::Errno, libc};

use super::{
    CallResult, FileId, FileKind, Kernel, ProcessId, READABLE, bpf::BpfObject,
    scheduler::WaitTarget,
};

pub(crate) struct File {
    pub(crate) kind: FileKind,
    pub(crate) is_nonblocking: bool,
    descriptor_count: usize,
    watches: Vec<Watch>,
}

/// The registration of a descriptor with an epoll instance.
#[derive(Clone, Copy)]
struct Watch {
    descriptor: RawFd,
    epoll: FileId,
    token: u64,
    interest: u32,
}

pub(crate) struct Files {
    by_id: Vec<File>,
    /// The process of each descriptor, and its file if that is simulated.
    descriptors: BTreeMap<RawFd, (ProcessId, Option<FileId>)>,
    /// The watches of real files, such as inotify's.
    real_watches: Vec<Watch>,
    placeholder: fs::File,
}

impl Index<FileId> for Files {
    type Output = File;

    fn index(&self, id: FileId) -> &File {
        &self.by_id[id]
    }
}

impl IndexMut<FileId> for Files {
    fn index_mut(&mut self, id: FileId) -> &mut File {
        &mut self.by_id[id]
    }
}

impl Files {
    pub(super) fn new() -> Self {
        let mut files = Self {
            by_id: Vec::new(),
            descriptors: BTreeMap::new(),
            real_watches: Vec::new(),
            placeholder: fs::File::open("/dev/null").unwrap(),
        };
        // The number of a file is also its BPF ID, which must not be 0.
        files.create(FileKind::Closed);
        files
    }

    /// Creates a file that has no descriptor yet.
    pub(crate) fn create(&mut self, kind: FileKind) -> FileId {
        self.by_id.push(File {
            kind,
            is_nonblocking: false,
            descriptor_count: 0,
            watches: Vec::new(),
        });
        self.by_id.len() - 1
    }

    /// Returns the simulated file behind `descriptor`.
    pub(crate) fn resolve(&self, descriptor: RawFd) -> CallResult<FileId> {
        let entry = self.descriptors.get(&descriptor);
        entry.and_then(|(_, file)| *file).ok_or(Errno::EBADF)
    }
}

impl Kernel {
    /// Creates a file, and returns its first descriptor.
    pub(crate) fn open_file(&mut self, kind: FileKind) -> CallResult {
        let file = self.files.create(kind);
        self.add_descriptor(file)
    }

    /// Gives the running process a further descriptor of `file`.
    pub(crate) fn add_descriptor(&mut self, file: FileId) -> CallResult {
        let backing = match &self.files[file].kind {
            FileKind::Bpf(BpfObject::Map(map)) => map.shared_memory(),
            _ => None,
        };
        let backing = backing.unwrap_or(&self.files.placeholder).as_raw_fd();
        // SAFETY: the descriptor is open.
        let descriptor = Errno::result(unsafe { libc::dup(backing) })?;
        self.files[file].descriptor_count += 1;
        let owner = self.scheduler.current_process();
        (self.files.descriptors).insert(descriptor, (owner, Some(file)));
        Ok(descriptor as usize)
    }

    /// Remembers a real descriptor, so that the end of its process releases its locks.
    pub(crate) fn adopt_real_descriptor(&mut self, descriptor: RawFd) {
        let owner = self.scheduler.current_process();
        self.files.descriptors.insert(descriptor, (owner, None));
    }

    pub(crate) fn close(&mut self, descriptor: RawFd) -> CallResult {
        self.unwatch(descriptor);
        if let Some((_, Some(file))) = self.files.descriptors.remove(&descriptor) {
            self.files[file].descriptor_count -= 1;
            if self.files[file].descriptor_count == 0 {
                self.release_file(file);
            }
        }
        // SAFETY: the caller owns the descriptor.
        Errno::result(unsafe { libc::close(descriptor) }).map(|_| 0)
    }

    pub(super) fn close_descriptors_of(&mut self, process: ProcessId) {
        let descriptors = self.files.descriptors.iter();
        let owned = descriptors.filter(|(_, (owner, _))| *owner == process);
        // The order of real numbers differs between runs.
        let mut owned = Vec::from_iter(owned.map(|(descriptor, (_, file))| (*file, *descriptor)));
        owned.sort_unstable();
        for (_, descriptor) in owned {
            self.close(descriptor).unwrap();
        }
    }

    /// Frees a file that nothing refers to any more.
    pub(crate) fn release_file(&mut self, file: FileId) {
        match self.files[file].kind {
            // A pin or a program may still refer to the object.
            FileKind::Bpf(_) => return self.detach_unless_pinned(file),
            FileKind::Socket(_) => self.close_socket(file),
            FileKind::Timer(expiry) => self.cancel(expiry),
            FileKind::Epoll(_) | FileKind::Event | FileKind::Closed => {}
        }
        self.files[file].kind = FileKind::Closed;
    }

    /// Registers `descriptor` with `epoll`, in place of an earlier registration.
    pub(crate) fn watch(&mut self, epoll: FileId, descriptor: RawFd, token: u64, interest: u32) {
        self.unwatch(descriptor);
        let watch = Watch {
            descriptor,
            epoll,
            token,
            interest,
        };
        let Ok(file) = self.files.resolve(descriptor) else {
            return self.files.real_watches.push(watch);
        };
        self.files[file].watches.push(watch);
        if let FileKind::Socket(socket) = &self.files[file].kind {
            self.report_events(watch, socket.readiness());
        }
    }

    pub(crate) fn unwatch(&mut self, descriptor: RawFd) {
        let watches = match self.files.resolve(descriptor) {
            Ok(file) => &mut self.files[file].watches,
            Err(_) => &mut self.files.real_watches,
        };
        for watch in Vec::from_iter(watches.extract_if(.., |watch| watch.descriptor == descriptor))
        {
            if let FileKind::Epoll(pending) = &mut self.files[watch.epoll].kind {
                pending.retain(|(token, _)| *token != watch.token);
            }
        }
    }

    /// Tells everyone who waits for `file` that it has become ready for `events`.
    pub(crate) fn notify(&mut self, file: FileId, events: u32) {
        self.wake(WaitTarget::File(file), usize::MAX);
        for watch in self.files[file].watches.clone() {
            self.report_events(watch, events);
        }
    }

    /// Reports the real files that have become readable, after the test has changed a host's files.
    pub(crate) fn poll_real_files(&mut self) {
        for watch in self.files.real_watches.clone() {
            let mut request = libc::pollfd {
                fd: watch.descriptor,
                events: libc::POLLIN,
                revents: 0,
            };
            // SAFETY: the call gets one valid entry.
            if unsafe { libc::poll(&raw mut request, 1, 0) } == 1 {
                self.report_events(watch, READABLE);
            }
        }
    }

    fn report_events(&mut self, watch: Watch, events: u32) {
        let events = events & (watch.interest | (libc::EPOLLERR | libc::EPOLLHUP) as u32);
        if let FileKind::Epoll(pending) = &mut self.files[watch.epoll].kind
            && events != 0
        {
            match pending.iter_mut().find(|(token, _)| *token == watch.token) {
                Some((_, earlier)) => *earlier |= events,
                None => pending.push((watch.token, events)),
            }
            self.wake(WaitTarget::File(watch.epoll), 1);
        }
    }

    /// Arms a timerfd for one expiry.
    pub(crate) fn arm_timer(&mut self, file: FileId, delay: Duration) {
        let expiry = self.schedule(delay, move |kernel| kernel.notify(file, READABLE));
        let previous = std::mem::replace(&mut self.files[file].kind, FileKind::Timer(Some(expiry)));
        if let FileKind::Timer(expiry) = previous {
            self.cancel(expiry);
        }
    }
}
