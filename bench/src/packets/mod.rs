//! Measures the CPU time per packet. Frames circulate over veth pairs, without a NIC. After a frame
//! has passed through the candidate, an XDP program counts it, rewrites its headers for the next
//! flow and sends it again.

mod candidate;
mod forward;
pub(crate) mod frames;
pub(crate) mod generator;
mod lineup;
mod net;
mod netns;
mod node;
pub(crate) mod services;
mod tc;
mod two_cores;

use crate::{
    args::{ForwardArgs, ForwardPart},
    report::{Measurement, Report},
};

/// Returns the parts of the `forward` benchmark that the arguments select.
pub(crate) fn list_measurements(args: &ForwardArgs) -> Vec<Measurement<'_>> {
    let build_measurement = |part: &ForwardPart| {
        let (name, run): (_, fn(&ForwardArgs) -> anyhow::Result<Report>) = match part {
            ForwardPart::Tc => ("forward-tc", tc::run_benchmark),
            ForwardPart::Established => ("forward", forward::run_established),
            ForwardPart::First => ("first-packets", forward::run_first_packets),
            ForwardPart::Cores => ("two-cores", two_cores::run_benchmark),
            ForwardPart::Flood => ("flood-packets", forward::run_flood_packets),
        };
        Measurement::new(name, &args.common, move || run(args))
    };
    args.part.iter().map(build_measurement).collect()
}
