//! Helpers for opening and removing pins, and for classifying aya's errors.

use std::{error::Error, fs, io, path::Path};

use aya::programs::{
    ProgramError,
    links::{FdLink, LinkError, PinnedLink},
};
use nix::errno::Errno;

use crate::error::Result;

/// The prefix of the interface index in the pin name of a clsact filter on a veth.
pub(super) const POD_FILTER_INDEX_PREFIX: &str = "veth";
/// The prefix of the interface index in the pin name of a program on a bridge port.
pub(super) const BRIDGE_PORT_INDEX_PREFIX: &str = "port";
/// The prefix of the interface index in the pin names of the agent that serves a Kubernetes API
/// server's address. It comes before any other prefix.
pub(super) const API_SERVER_INDEX_PREFIX: &str = "api";

/// Returns whether the name of a pin has `prefix` before its interface index.
pub(super) fn has_prefix_before_ifindex(pin: &Path, prefix: &str) -> bool {
    let name = pin.file_name().unwrap_or_default().to_string_lossy();
    name.split_once('@')
        .is_some_and(|(_, index)| index.contains(prefix))
}

/// Parses a pin name of the form `KIND@INDEX` into the kind of link, such as `xdp-native`, and the
/// interface index.
pub(crate) fn parse_interface_pin(pin: &Path) -> Option<(&str, u32)> {
    let (kind, index) = pin.file_name()?.to_str()?.split_once('@')?;
    let index = index
        .trim_start_matches(API_SERVER_INDEX_PREFIX)
        .trim_start_matches(POD_FILTER_INDEX_PREFIX)
        .trim_start_matches(BRIDGE_PORT_INDEX_PREFIX);
    Some((kind, index.parse().ok()?))
}

/// Opens the link pinned at `path`. Returns `None` if no such pin exists.
pub(super) fn open_pinned_link(path: &Path) -> Result<Option<PinnedLink>, LinkError> {
    match PinnedLink::from_pin(path) {
        Ok(link) => Ok(Some(link)),
        Err(LinkError::SyscallError(error)) if error.io_error.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the id of the program behind the link pinned at `path`, or `None` if no link can be opened
/// there. Unlike opening a program by its id, this does not need `CAP_SYS_ADMIN`.
pub(crate) fn read_pinned_program_id(path: &Path) -> Option<u32> {
    let link = FdLink::from(open_pinned_link(path).ok()??);
    Some(link.info().ok()?.program_id())
}

/// Returns whether `error` means that a link's interface no longer exists (`ENOLINK`).
pub(super) fn device_is_gone(error: &ProgramError) -> bool {
    find_errno(error) == Some(Errno::ENOLINK)
}

/// Returns the first OS error code in an error's chain of causes.
pub(super) fn find_errno(error: &(dyn Error + 'static)) -> Option<Errno> {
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

/// Deletes the pin at the given path. The error message includes the path.
pub(super) fn remove_pin(pin: &Path) -> Result<(), String> {
    fs::remove_file(pin).map_err(|error| format!("{}: {error}", pin.display()))
}
