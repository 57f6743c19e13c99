//! The maximum numbers of frontends, backends, source ranges and lookup table slots of one Service.
//! They keep it from using up the BPF maps or the agent's time.

use lb_common::maglev;

/// Maximum number of frontends of one Service: its ports times its addresses.
pub const MAX_FRONTENDS_PER_SERVICE: usize = 1 << 13;
/// Maximum number of backends of one Service: its endpoints, summed over its ports.
pub const MAX_BACKENDS_PER_SERVICE: usize = 1 << 15;
/// Maximum number of source ranges of one Service, summed over its ports.
pub const MAX_SOURCE_RANGES_PER_SERVICE: usize = 1 << 14;
/// Maximum number of slots in the Maglev and round-robin tables of all ports of one Service. A Service
/// that would need more gets smaller tables.
pub const MAX_SLOTS_PER_SERVICE: usize = 8 * maglev::DEFAULT_SLOTS as usize;

/// The numbers of frontends, backends and source ranges that a Service or Gateway needs for all its
/// ports. They are checked against the limits before the ports are built, because each is a product
/// that can be far larger than the Kubernetes object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceSize {
    /// The number of ports times the number of addresses. Node ports are not counted.
    pub frontend_count: usize,
    /// The number of endpoints, summed over all ports.
    pub backend_count: usize,
    /// The number of source ranges, summed over all ports.
    pub source_range_count: usize,
}

impl ServiceSize {
    /// Checks the numbers of frontends, backends and source ranges against the limits for one Service.
    ///
    /// # Errors
    ///
    /// Returns the exceeded limit and the remedy, as a message for the user.
    pub fn check_limits(&self) -> Result<(), String> {
        let limits = [
            (
                self.frontend_count,
                MAX_FRONTENDS_PER_SERVICE,
                "frontends (ports × addresses)",
            ),
            (
                self.backend_count,
                MAX_BACKENDS_PER_SERVICE,
                "backends (ports × endpoints)",
            ),
            (
                self.source_range_count,
                MAX_SOURCE_RANGES_PER_SERVICE,
                "source ranges (ports × ranges)",
            ),
        ];
        match limits.into_iter().find(|(count, limit, _)| count > limit) {
            None => Ok(()),
            Some((count, limit, unit)) => Err(format!(
                "it has {count} {unit}, and the limit for one Service is {limit}; make it smaller, \
                 or split it into several Services"
            )),
        }
    }
}
