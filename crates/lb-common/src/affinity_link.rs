//! Session affinity that a Service's ports and traffic policies share, so that a client reaches the
//! same server through all of them.
//!
//! In the BPF maps, each combination of port and traffic policy is a separate service, so one server
//! has a different backend id in each. The `AFFINITY_LINKS` map joins the backends of one server in a
//! circular list. A new flow records its client's affinity for every backend in that list. Only this
//! write follows the list; reading, expiring and replicating an affinity do not.

use crate::BackendId;

/// Maximum number of ports and port ranges that one session affinity spans.
pub const MAX_LINKED_PORTS: usize = 16;

/// The flag in a value of `AFFINITY_TICKS` which says that the service shares its session affinity with
/// other ports, so that its backends have entries in `AFFINITY_LINKS`.
pub const SHARES_AFFINITY_FLAG: u32 = 1 << 31;

/// A backend of one service: the key and the value of the `AFFINITY_LINKS` map, 8 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceBackend {
    /// The service's index.
    pub service_index: u32,
    /// The id that the server has as a backend of this service.
    pub backend: BackendId,
}
