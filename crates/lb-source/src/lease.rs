//! Whether somebody is still writing a file.
#![allow(unsafe_code, reason = "no crate has a safe face for file leases")]

use std::{
    fs::File,
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::Path,
};

use nix::{errno::Errno, libc};

/// Of fcntl(2): which signal tells that others wait for a lease.
const F_SETSIG: libc::c_int = 10;

/// Whether a process has the file open to write it; none where its file system does not say.
pub(crate) fn is_written(path: &Path) -> Option<bool> {
    // Whoever opens a FIFO waits for its writer otherwise.
    let mut options = File::options();
    let file = options.read(true).custom_flags(libc::O_NONBLOCK);
    let file = file.open(path).ok()?;
    let set = |command: libc::c_int, value: libc::c_int| {
        // SAFETY: these commands take a number and touch no memory.
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // A reader's lease is refused while there is a writer. One that comes before it is given back
    // waits for that, and has this process told by a signal that it ignores.
    set(F_SETSIG, libc::SIGURG).ok()?;
    match set(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(_) => {
            set(libc::F_SETLEASE, libc::F_UNLCK).ok()?;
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
    fn a_file_is_being_written_as_long_as_it_is_open_for_that() {
        let file = tempfile::NamedTempFile::new().expect("file");
        assert_eq!(is_written(file.path()), Some(true));
        let path = file.into_temp_path();
        assert_eq!(is_written(&path), Some(false));
        let reader = File::open(&path).expect("file");
        assert_eq!(is_written(&path), Some(false));
        drop(reader);
    }
}
