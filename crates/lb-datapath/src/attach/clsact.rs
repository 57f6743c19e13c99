//! Attaches the TC programs as filters of the `clsact` qdisc, for kernels without TCX.
//!
//! A filter persists on its own and cannot be pinned. Its program is pinned instead, under a name
//! with a special suffix, so that the next agent and `naru detach` can find the filter.

use std::{io, path::Path};

use aya::programs::{
    SchedClassifier,
    links::Link,
    tc::{
        self, NlOptions, SchedClassifierLink, SchedClassifierLinkId, TcAttach, TcAttachType,
        TcHandle,
    },
};
use lb_linux::net::{self, TcFilter};
use lb_model::format_error_chain;
use nix::errno::Errno;

use super::pins::{
    API_SERVER_INDEX_PREFIX, BRIDGE_PORT_INDEX_PREFIX, find_errno, has_prefix_before_ifindex,
    parse_interface_pin, remove_pin,
};
use crate::{
    error::Result,
    load::{TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD},
};

/// The usual priority of Naru's filters. They run before filters with a default priority (tc counts
/// down from 49152) and after filters that explicitly ask to be first.
const PRIORITY: u16 = 10;
/// The handle of Naru's filters: `naru` in ASCII.
const HANDLE: u32 = u32::from_be_bytes(*b"naru");
/// Suffix that marks a pin as representing a clsact filter instead of a link.
pub(crate) const FILTER_PIN_SUFFIX: &str = "-clsact";

/// The two positions, each a priority and a handle, that one of Naru's clsact filters can have: the usual
/// one, and one ahead of all other filters.
struct FilterPositions {
    default_position: TcFilter,
    /// The priority and handle of a filter that was moved ahead of other software's filters. The kernel
    /// runs a new BPF filter before the older ones of its priority.
    front_position: TcFilter,
}

impl FilterPositions {
    /// Returns the priorities and handles for the filter that `pin` represents. They depend on the pin,
    /// because one hook can hold several of Naru's filters: those of the main agent and of the agent
    /// for the API server's address, and on a veth in a bridge those for a pod and for a bridge port.
    fn for_pin(pin: &Path) -> Self {
        let offset = u16::from(has_prefix_before_ifindex(pin, API_SERVER_INDEX_PREFIX))
            + 2 * u16::from(has_prefix_before_ifindex(pin, BRIDGE_PORT_INDEX_PREFIX));
        Self {
            default_position: TcFilter {
                priority: PRIORITY + offset,
                handle: HANDLE,
            },
            front_position: TcFilter {
                priority: 1,
                handle: HANDLE + u32::from(offset),
            },
        }
    }

    fn contains(&self, filter: &TcFilter) -> bool {
        [self.default_position, self.front_position].contains(filter)
    }
}

/// Attaches `classifier` as a clsact filter, or replaces the program of the existing filter. The
/// kernel makes either change atomically.
pub(crate) fn attach_filter(
    classifier: &mut SchedClassifier,
    ifindex: u32,
    direction: TcAttachType,
    pin: &Path,
) -> Result<(), String> {
    match tc::qdisc_add_clsact(ifindex) {
        Err(error) if find_errno(&error) != Some(Errno::EEXIST) => {
            return Err(format_error_chain(&error));
        }
        _ => {}
    }
    let places = FilterPositions::for_pin(pin);
    let filters = list_filters(ifindex, direction).map_err(format_error_chain)?;
    let id = match filters.into_iter().find(|filter| places.contains(filter)) {
        Some(existing) => classifier.attach_to_link(open_filter(ifindex, direction, existing)?),
        None => classifier.attach(ifindex, describe_place(direction, places.default_position)),
    };
    keep_filter_after_exit(classifier, id.map_err(format_error_chain)?)?;
    if pin.exists() {
        remove_pin(pin)?;
    }
    classifier.pin(pin).map_err(format_error_chain)
}

/// Makes the filter that `pin` represents run before all others. This fails if priority 1 is taken by
/// another kind of filter, or by one for a single protocol.
pub(super) fn move_filter_to_front(
    classifier: &mut SchedClassifier,
    ifindex: u32,
    direction: TcAttachType,
    pin: &Path,
) -> Result<(), String> {
    let places = FilterPositions::for_pin(pin);
    delete_filters(ifindex, direction, |filter| {
        *filter == places.front_position
    })?;
    let id = classifier.attach(ifindex, describe_place(direction, places.front_position));
    let id = id.map_err(|error| {
        let error = format_error_chain(error);
        format!("the kernel refuses a BPF filter with priority 1 ({error})")
    })?;
    keep_filter_after_exit(classifier, id)?;
    delete_filters(ifindex, direction, |filter| {
        *filter == places.default_position
    })
}

/// Returns the number of filters that run before the one that `pin` represents, or `None` if that is
/// gone.
pub(super) fn count_filters_before(
    pin: &Path,
    ifindex: u32,
    direction: TcAttachType,
) -> io::Result<Option<usize>> {
    let (places, filters) = (
        FilterPositions::for_pin(pin),
        list_filters(ifindex, direction)?,
    );
    Ok(filters.iter().position(|filter| places.contains(filter)))
}

fn list_filters(ifindex: u32, direction: TcAttachType) -> io::Result<Vec<TcFilter>> {
    net::list_tc_filters(ifindex, direction == TcAttachType::Ingress)
}

fn describe_place(direction: TcAttachType, place: TcFilter) -> TcAttach {
    TcAttach::Netlink {
        parent: direction.into(),
        options: NlOptions {
            priority: place.priority,
            handle: TcHandle::from(place.handle),
            classid: None,
        },
    }
}

fn open_filter(
    ifindex: u32,
    direction: TcAttachType,
    TcFilter { priority, handle }: TcFilter,
) -> Result<SchedClassifierLink, String> {
    SchedClassifierLink::attached(ifindex, direction.into(), priority, handle.into(), None)
        .map_err(format_error_chain)
}

/// Lets a filter outlive the agent. Dropping its link would delete it.
fn keep_filter_after_exit(
    classifier: &mut SchedClassifier,
    id: SchedClassifierLinkId,
) -> Result<(), String> {
    std::mem::forget(classifier.take_link(id).map_err(format_error_chain)?);
    Ok(())
}

/// Returns the ifindex and direction of the clsact filter that `pin` represents, or `None` for any
/// other pin.
pub(crate) fn parse_filter_pin(pin: &Path) -> Option<(u32, TcAttachType)> {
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
    let places = FilterPositions::for_pin(pin);
    delete_filters(ifindex, direction, |filter| places.contains(filter))
}

fn delete_filters(
    ifindex: u32,
    direction: TcAttachType,
    should_delete: impl Fn(&TcFilter) -> bool,
) -> Result<(), String> {
    let filters = list_filters(ifindex, direction).map_err(format_error_chain)?;
    for filter in filters.into_iter().filter(should_delete) {
        match open_filter(ifindex, direction, filter)?.detach() {
            // The filter, its qdisc or the interface has just been deleted.
            Err(error)
                if matches!(
                    find_errno(&error),
                    Some(Errno::ENOENT | Errno::EINVAL | Errno::ENODEV)
                ) => {}
            detached => detached.map_err(format_error_chain)?,
        }
    }
    Ok(())
}
