//! What is pinned, and what errors of aya mean.

use std::{error::Error, fs, io, path::Path};

use aya::programs::{
    ProgramError,
    links::{LinkError, PinnedLink},
};
use nix::errno::Errno;

/// The link pinned at `path`, if there is one.
pub(super) fn pinned(path: &Path) -> Result<Option<PinnedLink>, LinkError> {
    match PinnedLink::from_pin(path) {
        Ok(link) => Ok(Some(link)),
        Err(LinkError::SyscallError(error)) if error.io_error.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Whether the interface of a link has gone.
pub(super) fn device_is_gone(error: &ProgramError) -> bool {
    errno(error) == Some(Errno::ENOLINK)
}

/// The errno at the bottom of an error's causes.
pub(super) fn errno(error: &(dyn Error + 'static)) -> Option<Errno> {
    let mut current = Some(error);
    while let Some(error) = current {
        if let Some(code) = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::raw_os_error)
        {
            return Some(Errno::from_raw(code));
        }
        current = error.source();
    }
    None
}

/// Removes a pin.
pub(super) fn remove(pin: &Path) -> Result<(), String> {
    fs::remove_file(pin).map_err(|error| format!("{}: {error}", pin.display()))
}
