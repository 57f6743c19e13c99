//! The `scale` benchmark: the cost of many services, and the effect of a SYN flood and of a burst.

mod burst;
mod clients;
mod flood;
mod testbed;

use crate::{
    args::{ScaleArgs, ScalePart},
    packets::services,
    report::Measurement,
};

/// Returns the parts of the benchmark that the arguments select.
pub(crate) fn list_measurements(args: &ScaleArgs) -> Vec<Measurement<'_>> {
    let build_measurement = |part: &ScalePart| match part {
        ScalePart::Packets => {
            Measurement::new("scale", &args.common, || services::run_benchmark(args))
        }
        ScalePart::Burst => Measurement::new("burst", &args.common, || burst::run_benchmark(args)),
        ScalePart::Flood => Measurement::new("flood", &args.common, || flood::run_benchmark(args)),
    };
    args.part.iter().map(build_measurement).collect()
}
