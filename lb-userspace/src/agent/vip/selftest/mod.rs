//! Finds out whether this node serves its clients, mostly without sending anything.
//!
//! ```text
//! attempts ─► do clients fail? ─┬─► host_rules ─► do the host's rules or routes explain it? ─┬─► findings
//!                               └─► probes ─────► does the backend fail for this node too? ──┴─► fitness
//! ```

pub(crate) mod attempts;
pub(super) mod dry_run;
pub(super) mod fitness;
pub(crate) mod host_rules;
pub(super) mod probes;
