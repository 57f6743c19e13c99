//! Classifiers as filters of the `clsact` qdisc, for kernels without TCX.
//!
//! A filter is not a thing that can be pinned, and stays by itself. What is pinned in
//! its place is its program, under a name that says so: that is how the next agent, and
//! `naru detach`, know of it.

use std::path::Path;

use aya::programs::{
    SchedClassifier,
    links::Link,
    tc::{self, NlOptions, SchedClassifierLink, TcAttachOptions, TcAttachType, TcHandle},
};
use lb_model::causes;
use nix::{errno::Errno, net::if_::if_indextoname};

use super::{
    load::{TC_EGRESS, TC_INGRESS},
    pins::{errno, remove},
};

/// Naru's filters among others of an interface: before those that asked for no place
/// (tc counts down from 49152), after those that asked to be first.
const PRIORITY: u16 = 10;
/// The letters of `naru`.
const HANDLE: TcHandle = TcHandle::new(0x6e61, 0x7275);
/// The end of a pin's kind where it stands for a filter.
pub(super) const FILTER: &str = "-clsact";

/// Attaches as a filter, or puts the program into the filter that is there; either way
/// the kernel exchanges it between two packets.
pub(super) fn filter(
    classifier: &mut SchedClassifier,
    interface: &str,
    direction: TcAttachType,
    pin: &Path,
) -> Result<(), String> {
    match tc::qdisc_add_clsact(interface) {
        Err(error) if errno(&error) != Some(Errno::EEXIST) => return Err(causes(&error)),
        _ => {}
    }
    let existing = SchedClassifierLink::attached(interface, direction, PRIORITY, HANDLE, None)
        .map_err(causes)?;
    let id = match classifier.attach_to_link(existing) {
        Err(error) if errno(&error) == Some(Errno::ENOENT) => {
            let options = TcAttachOptions::Netlink(NlOptions {
                priority: PRIORITY,
                handle: HANDLE,
                classid: None,
            });
            classifier.attach_with_options(interface, direction, options)
        }
        result => result,
    }
    .map_err(causes)?;
    // Dropped, it would delete the filter, which is to outlive the agent.
    std::mem::forget(classifier.take_link(id).map_err(causes)?);
    if pin.exists() {
        remove(pin)?;
    }
    classifier.pin(pin).map_err(causes)
}

/// The interface and direction of the filter that a pin stands for, if it does.
pub(super) fn filter_of(pin: &Path) -> Option<(u32, TcAttachType)> {
    let (kind, index) = pin.file_name()?.to_str()?.split_once('@')?;
    let direction = match kind.strip_suffix(FILTER)? {
        TC_EGRESS => TcAttachType::Egress,
        TC_INGRESS => TcAttachType::Ingress,
        _ => return None,
    };
    Some((index.parse().ok()?, direction))
}

/// Deletes Naru's filter. One that went with its interface, or by another's hand, is no
/// error; the qdisc stays, since others may have filters there.
pub(super) fn delete_filter(ifindex: u32, direction: TcAttachType) -> Result<(), String> {
    let Ok(name) = if_indextoname(ifindex) else {
        return Ok(());
    };
    let name = name.to_string_lossy();
    let link =
        SchedClassifierLink::attached(&name, direction, PRIORITY, HANDLE, None).map_err(causes)?;
    match link.detach() {
        // The filter is gone already, or the qdisc with it.
        Err(error) if matches!(errno(&error), Some(Errno::ENOENT | Errno::EINVAL)) => Ok(()),
        Err(error) => Err(causes(&error)),
        Ok(()) => Ok(()),
    }
}
