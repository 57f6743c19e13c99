//! Turns forwarding on for the loopback interface, which the programs' route lookups need on a host that is no router, and
//! off again when they are detached.

use std::path::{Path, PathBuf};

use lb_common::Family;
use lb_linux::net::{disable_forwarding_on_loopback, enable_forwarding_on_loopback};

use crate::{
    Links,
    error::{DatapathError, Result},
    load::netns_cookie,
    pin_dir::create_private_dir,
};

impl Links {
    /// Turns the sysctl on. Call it only if it is off, because `naru detach` then turns it off.
    pub fn enable_forwarding_on_loopback(&self, family: Family) -> Result<()> {
        create_private_dir(&locate_record(&self.options.pin_dir, family))?;
        enable_forwarding_on_loopback(family).map_err(describe_error(family))
    }
}

/// Turns the sysctls off that are recorded below `pin_dir`.
pub(crate) fn restore_forwarding_on_loopback(pin_dir: &Path) -> Result<()> {
    for family in [Family::V4, Family::V6] {
        if locate_record(pin_dir, family).exists() {
            disable_forwarding_on_loopback(family).map_err(describe_error(family))?;
        }
    }
    Ok(())
}

/// Returns the empty directory that records the change, because a BPF file system has no regular files.
fn locate_record(pin_dir: &Path, family: Family) -> PathBuf {
    pin_dir.join(format!(
        "v0/loopback-forwarding/{}@{}",
        family.name(),
        netns_cookie()
    ))
}

fn describe_error(family: Family) -> impl Fn(std::io::Error) -> DatapathError {
    move |error| {
        let sysctl = lb_linux::net::locate_forwarding_sysctl(family, "lo");
        DatapathError::from_io_error(Path::new(&sysctl))(error)
    }
}
