//! Finds out whether this node serves its clients, mostly without sending anything.
//!
//! ```text
//! attempts ─► do clients fail? ─┬─► host_rules ─► do the host's rules or routes explain it? ─┬─► findings
//!                               └─► probes ─────► does the backend fail for this node too? ──┴─► fitness
//! ```

pub(crate) mod attempts;
pub(crate) mod dry_run;
pub(crate) mod fitness;
pub(crate) mod flow_table;
pub(crate) mod host_ports;
pub(crate) mod host_rules;
pub(crate) mod misconfigurations;
pub(crate) mod probes;
pub(crate) mod self_tests;
