//! Paths, descriptors and epoll. The files are real, but each host has its own `/proc`, `/sys` and `/etc`.

use std::{
    ffi::{CStr, CString, c_char, c_int, c_uint, c_ulong, c_void},
    fs,
    ops::Range,
    os::unix::ffi::OsStrExt,
    path::PathBuf,
    time::Duration,
};

use nix::{
    errno::Errno,
    libc::{self, epoll_event, itimerspec},
};

use super::{
    find_file, replace,
    sockets::{recv, send},
    threads::to_duration,
    to_c,
};
use crate::kernel::{
    FileId, FileKind, Kernel, READABLE,
    scheduler::{WaitTarget, wait_for},
    with_kernel,
};

const DIRECTORIES_OF_A_HOST: [&str; 5] = ["/boot/", "/etc/", "/proc/", "/run/", "/sys/"];
/// The range of the time that a disk needs for a sync, in microseconds.
const SYNC_TIME: Range<u64> = 1_000..10_000;

/// Returns the real path for a path that the running process uses.
unsafe fn translate_path(path: *const c_char) -> CString {
    // SAFETY: the caller guarantees the string.
    let path = unsafe { CStr::from_ptr(path) }.to_bytes();
    let is_per_host = DIRECTORIES_OF_A_HOST
        .iter()
        .any(|directory| path.starts_with(directory.as_bytes()));
    with_kernel(|kernel| {
        let host = kernel.scheduler.current_host().filter(|_| is_per_host);
        let root = host.map_or(&[][..], |host| {
            kernel.hosts[host].root.as_os_str().as_bytes()
        });
        CString::new([root, path].concat()).unwrap()
    })
}

fn is_socket(descriptor: c_int) -> bool {
    find_file(descriptor).is_some_and(|file| {
        with_kernel(|kernel| matches!(kernel.files[file].kind, FileKind::Socket(_)))
    })
}

fn is_disk_full(kernel: &Kernel) -> bool {
    kernel
        .scheduler
        .current_host()
        .is_some_and(|host| kernel.hosts[host].is_disk_full)
}

/// Waits for the disk of the running process's host, and then makes the file or directory durable.
fn sync_file(descriptor: c_int) {
    let path = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
    let host = with_kernel(|kernel| {
        let (host, target) = (kernel.scheduler.current_host(), fs::read_link(&path));
        host.filter(|host| target.unwrap().starts_with(&kernel.hosts[*host].root))
    });
    // The directories above a host's root belong to no simulated disk.
    let Some(host) = host else { return };
    let time = with_kernel(|kernel| Duration::from_micros(kernel.rng.u64(SYNC_TIME)));
    wait_for(WaitTarget::Nothing, Some(time));
    with_kernel(|kernel| kernel.hosts[host].disk.sync(&path));
}

fn take_events(epoll: FileId, limit: usize) -> Vec<(u64, u32)> {
    with_kernel(|kernel| match &mut kernel.files[epoll].kind {
        FileKind::Epoll(pending) => pending.drain(..limit.min(pending.len())).collect(),
        _ => panic!("the file is no epoll instance"),
    })
}

replace! {
    fn open64(real; path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        let descriptor = real(translate_path(path).as_ptr(), flags, mode);
        if descriptor >= 0 {
            with_kernel(|kernel| kernel.adopt_real_descriptor(descriptor));
        }
        descriptor
    }

    fn opendir(real; path: *const c_char) -> *mut libc::DIR {
        real(translate_path(path).as_ptr())
    }

    fn statx(real; directory: c_int, path: *const c_char, flags: c_int, mask: c_uint, status: *mut c_void) -> c_int {
        // The standard library passes null to find out whether the call exists.
        let translated = (!path.is_null()).then(|| translate_path(path));
        real(directory, translated.as_deref().map_or(path, CStr::as_ptr), flags, mask, status)
    }

    fn readlink(real; path: *const c_char, buffer: *mut c_char, len: usize) -> isize {
        real(translate_path(path).as_ptr(), buffer, len)
    }

    fn statfs64(real; path: *const c_char, status: *mut libc::statfs64) -> c_int {
        let result = real(translate_path(path).as_ptr(), status);
        (*status).f_type = libc::BPF_FS_MAGIC as _;
        result
    }

    fn fsync(_real; descriptor: c_int) -> c_int {
        sync_file(descriptor);
        0
    }

    fn fdatasync(_real; descriptor: c_int) -> c_int {
        fsync(descriptor)
    }

    fn close(_real; descriptor: c_int) -> c_int {
        to_c(with_kernel(|kernel| kernel.close(descriptor)))
    }

    fn read(real; descriptor: c_int, buffer: *mut c_void, len: usize) -> isize {
        match is_socket(descriptor) {
            true => recv(descriptor, buffer, len, 0),
            false => real(descriptor, buffer, len),
        }
    }

    fn write(real; descriptor: c_int, data: *const c_void, len: usize) -> isize {
        match find_file(descriptor) {
            Some(_) if is_socket(descriptor) => send(descriptor, data, len, 0),
            Some(eventfd) => {
                with_kernel(|kernel| kernel.notify(eventfd, READABLE));
                len as isize
            }
            None if descriptor > libc::STDERR_FILENO && with_kernel(|kernel| is_disk_full(kernel)) => to_c(Err(Errno::ENOSPC)),
            None => real(descriptor, data, len),
        }
    }

    fn writev(real; descriptor: c_int, parts: *const libc::iovec, count: c_int) -> isize {
        let mut parts = std::slice::from_raw_parts(parts, count as usize).iter();
        let first = parts.find(|part| part.iov_len > 0);
        first.map_or(0, |part| write(descriptor, part.iov_base, part.iov_len))
    }

    fn fcntl(real; descriptor: c_int, command: c_int, argument: c_ulong) -> c_int {
        match (find_file(descriptor), command) {
            (Some(file), libc::F_DUPFD_CLOEXEC) => to_c(with_kernel(|kernel| kernel.add_descriptor(file))),
            (Some(file), libc::F_GETFL) => with_kernel(|kernel| c_int::from(kernel.files[file].is_nonblocking) * libc::O_NONBLOCK),
            (Some(file), libc::F_SETFL) => {
                with_kernel(|kernel| kernel.files[file].is_nonblocking = argument as c_int & libc::O_NONBLOCK != 0);
                0
            }
            _ => real(descriptor, command, argument),
        }
    }

    fn ioctl(real; descriptor: c_int, request: c_ulong, argument: *mut c_int) -> c_int {
        match (find_file(descriptor), request) {
            (Some(file), libc::FIONBIO) => {
                with_kernel(|kernel| kernel.files[file].is_nonblocking = *argument != 0);
                0
            }
            (Some(_), _) => to_c(Err(Errno::EOPNOTSUPP)),
            (None, _) => real(descriptor, request, argument),
        }
    }

    fn eventfd(_real; count: c_uint, flags: c_int) -> c_int {
        to_c(with_kernel(|kernel| kernel.open_file(FileKind::Event)))
    }

    fn timerfd_create(_real; clock: c_int, flags: c_int) -> c_int {
        to_c(with_kernel(|kernel| kernel.open_file(FileKind::Timer(None))))
    }

    fn timerfd_settime(_real; descriptor: c_int, flags: c_int, new: *const itimerspec, old: *mut itimerspec) -> c_int {
        let timer = find_file(descriptor).unwrap();
        with_kernel(|kernel| kernel.arm_timer(timer, to_duration((*new).it_value)));
        0
    }

    fn epoll_create1(_real; flags: c_int) -> c_int {
        to_c(with_kernel(|kernel| kernel.open_file(FileKind::Epoll(Vec::new()))))
    }

    fn epoll_ctl(_real; epoll: c_int, operation: c_int, descriptor: c_int, event: *mut epoll_event) -> c_int {
        let epoll = find_file(epoll).unwrap();
        with_kernel(|kernel| match operation {
            libc::EPOLL_CTL_DEL => kernel.unwatch(descriptor),
            _ => kernel.watch(epoll, descriptor, (*event).u64, (*event).events),
        });
        0
    }

    fn epoll_wait(_real; epoll: c_int, events: *mut epoll_event, limit: c_int, timeout_ms: c_int) -> c_int {
        let epoll = find_file(epoll).unwrap();
        let mut pending = take_events(epoll, limit as usize);
        if pending.is_empty() {
            wait_for(WaitTarget::File(epoll), timeout_ms.try_into().ok().map(Duration::from_millis));
            pending = take_events(epoll, limit as usize);
        }
        for (index, &(token, flags)) in pending.iter().enumerate() {
            events.add(index).write_unaligned(epoll_event { events: flags, u64: token });
        }
        pending.len() as c_int
    }
}
