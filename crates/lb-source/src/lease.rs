//! Uses file leases (`F_SETLEASE`) to detect whether a process has a file open for writing.
#![allow(unsafe_code, reason = "no crate has a safe wrapper for file leases")]

use std::{
    fs::File,
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::Path,
};

use nix::{errno::Errno, libc};

/// The fcntl(2) command that selects the signal sent when another process breaks a file lease.
const F_SETSIG: libc::c_int = 10;

/// Returns whether any process has the file open for writing, or `None` if that cannot be
/// determined, for example because the file system does not support leases.
pub(crate) fn is_open_for_writing(path: &Path) -> Option<bool> {
    // Without `O_NONBLOCK`, opening a FIFO would block until it has a writer.
    let mut options = File::options();
    let file = options.read(true).custom_flags(libc::O_NONBLOCK);
    let file = file.open(path).ok()?;
    let fcntl = |command: libc::c_int, value: libc::c_int| {
        // SAFETY: these commands take an integer argument and do not access memory.
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // The kernel refuses a read lease while the file has a writer. A writer that opens the file
    // while the lease is held blocks until it is released, and this process gets a signal. Use
    // SIGURG, which is ignored by default.
    fcntl(F_SETSIG, libc::SIGURG).ok()?;
    match fcntl(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(_) => {
            fcntl(libc::F_SETLEASE, libc::F_UNLCK).ok()?;
            Some(false)
        }
        Err(Errno::EAGAIN) => Some(true),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_writer_is_detected_but_an_open_reader_is_not() {
        let file = tempfile::NamedTempFile::new().expect("file");
        assert_eq!(is_open_for_writing(file.path()), Some(true));
        let path = file.into_temp_path();
        assert_eq!(is_open_for_writing(&path), Some(false));
        let reader = File::open(&path).expect("file");
        assert_eq!(is_open_for_writing(&path), Some(false));
        drop(reader);
    }
}
