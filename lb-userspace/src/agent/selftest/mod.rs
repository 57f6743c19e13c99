//! Self-tests of the datapath for each VIP: dry runs of the kernel program, and probes through the real path.

pub(super) mod dry_run;
pub(super) mod path_probe;
