//! The `failover` benchmark: measures what clients see when the owner of a VIP fails, and when it
//! only seems to.

mod busy;
mod chart;
mod faults;
mod keepalived;
mod routed;
mod table;
mod takeover;
mod testbed;

pub(crate) use self::{table::add_median_and_worst, testbed::wait_for_stable_vip_owner};
use crate::args::{FailoverArgs, FailoverPart};
use crate::report::Measurement;

/// Duration of the part `busy` unless `--busy` sets it.
const DEFAULT_BUSY_SECONDS: u64 = 600;

/// Returns the parts of the benchmark that the arguments select.
pub(crate) fn list_measurements(args: &FailoverArgs) -> Vec<Measurement<'_>> {
    let common = &args.common;
    if args.routed {
        return vec![Measurement::new("routed", common, || {
            routed::run_benchmark(args)
        })];
    }
    let mut parts = Vec::new();
    if args.part.contains(&FailoverPart::Takeover) && !args.static_owner {
        parts.push(Measurement::new("takeover", common, || {
            takeover::run_benchmark(args)
        }));
    }
    if args.part.contains(&FailoverPart::Faults) {
        parts.push(Measurement::new("failover", common, || {
            faults::run_benchmark(args)
        }));
    }
    if args.part.contains(&FailoverPart::Busy) || args.busy.is_some() {
        let seconds = args.busy.unwrap_or(DEFAULT_BUSY_SECONDS);
        parts.push(Measurement::new("busy", common, move || {
            busy::run_benchmark(args, seconds)
        }));
    }
    parts
}
