//! Measures the time that a proxy adds to a packet from one pod to another pod's own address.
//!
//! The sending core carries a datagram all the way to the receiving socket, so the time of a send
//! includes the programs on both veths. The added time is small beside the machine's noise. The
//! candidates therefore take turns in bursts of a few milliseconds, and each burst is compared with
//! the baseline's burst of the same turn.

use std::{
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use naru_lab::NetNs;

use super::testbed::{Candidate, Proxy, Testbed};
use crate::{
    args::PrecisionArgs,
    cores::{Cores, run_on_core},
    report::{Report, Row},
    rounds::{measure_until_precise, median, median_with_interval},
};

const TITLE: &str = "From a pod: datagrams to another pod's own address";
const DATAGRAMS_PER_BURST: u32 = 500;
/// Naru's target: the most that it may add to a packet, in nanoseconds.
const MAX_ADDED_NS: f64 = 50.0;

/// Measures all candidates, of which the first is the baseline, and adds the results to `report`.
pub(super) fn measure_time_per_packet(
    testbed: &Testbed,
    candidates: &[Candidate],
    precision: PrecisionArgs,
    report: &mut Report,
) -> Result<()> {
    let open =
        |candidate: &Candidate| open_flow(testbed, *candidate).with_context(|| candidate.name());
    let mut flows = candidates.iter().map(open).collect::<Result<Vec<_>>>()?;
    let samples = run_on_core(Cores::select()?.measured, || {
        Ok(measure_until_precise(
            TITLE,
            precision,
            &mut flows,
            |[sender, _]| time_burst(sender),
        ))
    })?;
    let baseline = samples.first().context("no baseline")?;
    for (&candidate, times) in candidates.iter().zip(&samples) {
        let turns = times.iter().zip(baseline);
        let differences = turns.map(|(time, baseline)| time - baseline).collect();
        let added = median_with_interval(differences).context("no burst was measured")?;
        let text = format!(
            "{:.0} ({:.0} to {:.0})",
            added.median, added.confidence_interval_low, added.confidence_interval_high
        );
        let name = candidate.name();
        let row = Row::new(TITLE, &name)
            .with_number("ns", "ns", median(times).round())
            .with_cell("added ns", &text)
            .with_json_value("added_ns", added.median);
        report.rows.push(row);
        if matches!(candidate, Candidate::Service(Proxy::Naru, _)) {
            let description = format!(
                "{name}: {text} ns more a packet for no Service, target at most {MAX_ADDED_NS}"
            );
            let is_met = added.median <= MAX_ADDED_NS;
            report.performance_targets_met.push((description, is_met));
        }
    }
    Ok(())
}

/// Returns a socket in the client pod and one in the server pod, after a datagram has passed in each
/// direction. The second socket is not read again, and drops the datagrams once its buffer is full.
fn open_flow(testbed: &Testbed, candidate: Candidate) -> Result<[UdpSocket; 2]> {
    let bind_in = |(namespace, address): (&NetNs, _)| -> Result<UdpSocket> {
        let socket = namespace.run_inside(|| UdpSocket::bind((address, 0)))??;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        Ok(socket)
    };
    let sender = bind_in(testbed.find_client_pod(candidate)?)?;
    let receiver = bind_in(testbed.find_server_pod(candidate)?)?;
    for (from, to) in [(&sender, &receiver), (&receiver, &sender)] {
        from.connect(to.local_addr()?)?;
        from.send(&[0])?;
        to.recv(&mut [0]).context("no datagram arrives")?;
    }
    Ok([sender, receiver])
}

/// Sends a burst, and returns the mean time per datagram in nanoseconds.
fn time_burst(socket: &UdpSocket) -> Result<f64> {
    let start = Instant::now();
    for _ in 0..DATAGRAMS_PER_BURST {
        socket.send(&[0]).context("sending a datagram")?;
    }
    Ok(start.elapsed().as_nanos() as f64 / f64::from(DATAGRAMS_PER_BURST))
}
