//! Attaches the TC programs as filters of the `clsact` qdisc, for kernels without TCX, and for the
//! address of an API server.
//!
//! A filter persists on its own and cannot be pinned. Its program is pinned instead, under a name
//! with a special suffix, so that the next agent and `naru detach` can find the filter.

use std::path::Path;

use aya::programs::{
    SchedClassifier,
    links::Link,
    tc::{self, NlOptions, SchedClassifierLink, TcAttachOptions, TcAttachType, TcHandle},
};
use lb_model::format_error_chain;
use nix::{errno::Errno, net::if_::if_indextoname};

use super::{
    load::{TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD},
    pins::{find_errno, is_api_server_filter_pin, parse_interface_pin, remove_pin},
};

/// Priority of Naru's filters. They run before filters with a default priority (tc counts down from
/// 49152) and after filters that explicitly ask to be first.
const PRIORITY: u16 = 10;
/// Priority of the filters for the address of an API server. The kernel runs all TCX programs before
/// any filter, so these follow the other agent's programs, whichever agent has started first. That
/// order matters at egress, where only the first program tracks the host's connections.
const API_SERVER_PRIORITY: u16 = PRIORITY + 1;
/// The handle of Naru's filters: `naru` in ASCII.
const HANDLE: TcHandle = TcHandle::new(0x6e61, 0x7275);
/// Suffix that marks a pin as representing a clsact filter instead of a link.
pub(super) const FILTER_PIN_SUFFIX: &str = "-clsact";

/// Attaches `classifier` as a clsact filter, or replaces the program of the existing filter. The
/// kernel makes either change atomically.
pub(super) fn attach_filter(
    classifier: &mut SchedClassifier,
    interface: &str,
    direction: TcAttachType,
    pin: &Path,
) -> Result<(), String> {
    match tc::qdisc_add_clsact(interface) {
        Err(error) if find_errno(&error) != Some(Errno::EEXIST) => {
            return Err(format_error_chain(&error));
        }
        _ => {}
    }
    let priority = select_priority(pin);
    let existing = SchedClassifierLink::attached(interface, direction, priority, HANDLE, None)
        .map_err(format_error_chain)?;
    let id = match classifier.attach_to_link(existing) {
        Err(error) if find_errno(&error) == Some(Errno::ENOENT) => {
            let options = TcAttachOptions::Netlink(NlOptions {
                priority,
                handle: HANDLE,
                classid: None,
            });
            classifier.attach_with_options(interface, direction, options)
        }
        result => result,
    }
    .map_err(format_error_chain)?;
    // Dropping the link would delete the filter, which must outlive the agent.
    std::mem::forget(classifier.take_link(id).map_err(format_error_chain)?);
    if pin.exists() {
        remove_pin(pin)?;
    }
    classifier.pin(pin).map_err(format_error_chain)
}

fn select_priority(pin: &Path) -> u16 {
    match is_api_server_filter_pin(pin) {
        true => API_SERVER_PRIORITY,
        false => PRIORITY,
    }
}

/// Returns the ifindex and direction of the clsact filter that `pin` represents, or `None` for any
/// other pin.
pub(super) fn parse_filter_pin(pin: &Path) -> Option<(u32, TcAttachType)> {
    let (kind, index) = parse_interface_pin(pin)?;
    let direction = match kind.strip_suffix(FILTER_PIN_SUFFIX)? {
        TC_EGRESS | TC_TO_POD => TcAttachType::Egress,
        TC_INGRESS | TC_FROM_POD => TcAttachType::Ingress,
        _ => return None,
    };
    Some((index, direction))
}

/// Deletes the clsact filter that `pin` represents. It is not an error if the filter or the
/// interface is already gone. The qdisc is kept, because other software may have filters on it.
pub(super) fn delete_filter(
    pin: &Path,
    ifindex: u32,
    direction: TcAttachType,
) -> Result<(), String> {
    // nix returns an empty name instead of an error for an index that does not exist.
    let name = if_indextoname(ifindex).unwrap_or_default();
    if name.is_empty() {
        return Ok(());
    }
    let name = name.to_string_lossy();
    let link = SchedClassifierLink::attached(&name, direction, select_priority(pin), HANDLE, None)
        .map_err(format_error_chain)?;
    match link.detach() {
        // The filter, or the whole qdisc, is already gone.
        Err(error) if matches!(find_errno(&error), Some(Errno::ENOENT | Errno::EINVAL)) => Ok(()),
        Err(error) => Err(format_error_chain(&error)),
        Ok(()) => Ok(()),
    }
}
