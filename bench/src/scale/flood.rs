//! A flood of SYNs, each of another client, while connections work.

use std::{
    net::SocketAddr,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use naru_lab::{Lab, LoadOptions};

use super::{
    Case, Condition,
    keep_alive::Asking,
    syn,
    testbed::{self, OUTSIDE, Served, VIP},
};
use crate::{
    maps,
    report::{Report, Row},
};

/// How often a new connection is tried meanwhile.
const NEW: Duration = Duration::from_millis(100);
/// How long connections go on after the flood: what it has broken shows by then.
const AFTER: Duration = Duration::from_secs(2);
/// How many of those that broke are told of.
const TOLD: usize = 5;

/// How much, and how long.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) connections: usize,
    /// Before the flood.
    pub(super) quiet: Duration,
    pub(super) flood: Duration,
}

/// All cases, one after the other.
pub(super) fn run(report: &mut Report, cases: &[Case], plan: Plan) -> Result<()> {
    let naru = crate::naru()?;
    let lab = testbed::build()?;
    for &case in cases {
        let served = Served::start(&lab, &naru, case)?;
        let row = one(&lab, &served, case, plan)?;
        served.end()?;
        println!("{}", row.line());
        let name = &row.case;
        let lost = row.get("connections_lost").unwrap_or_default();
        let what = format!("{name}: {lost} of {} connections lost", plan.connections);
        report.bounds.push((what, lost == 0.0));
        if let Some(own) = row.get("records").filter(|_| case.goes_without_records()) {
            let what = format!("{name}: {own} records of established connections");
            report.bounds.push((what, own <= 0.0));
        }
        report.rows.push(row);
    }
    Ok(lab.teardown()?)
}

fn one(lab: &Lab, served: &Served<'_>, case: Case, plan: Plan) -> Result<Row> {
    let client = lab.node("client");
    // Whoever looked whether the service answers may have left a record.
    let before = records(served)?;
    let asking = Asking::start(client, SocketAddr::V4(VIP), plan.connections)?;
    let quiet = Instant::now();
    sleep(plan.quiet);
    let steady = records(served)?;
    if case.condition == Condition::Drain {
        served.change()?;
    }
    let load = LoadOptions {
        connections: 1,
        pause: NEW,
        limit: plan.flood,
        ..LoadOptions::default()
    };
    let before_flood = served.begun()?;
    let flooded = Instant::now();
    let new = lab.client().load(&format!("http://{VIP}/"), load);
    let packets = syn::flood(lab.node(OUTSIDE), VIP, plan.flood)?;
    let over = Instant::now();
    let rate = |count: f64| count / (over - flooded).as_secs_f64() / 1e3;
    let begun = served.begun()? - before_flood;
    let after = records(served)?;
    let new = new.stop()?;
    sleep(AFTER);
    let all = asking.stop()?;
    let broken = all
        .iter()
        .filter_map(|it| Some((it.from, it.broken.as_ref()?)));
    let lost = broken.clone().count();
    for (from, why) in broken.take(TOLD) {
        println!("    broken: {from}: {why}");
    }
    let times = |from: Instant, to: Instant| -> Vec<f64> {
        let answers = all.iter().flat_map(|it| &it.answers);
        let within = answers.filter(|(sent, _)| (from..to).contains(sent));
        within.map(|(_, took)| took.as_secs_f64() * 1e3).collect()
    };
    let (calm, wild) = (times(quiet, flooded), times(flooded, over));
    let title = format!("{} connections under a flood of SYNs", plan.connections);
    Ok(Row::new(title, case.name())
        .column("lost", "connections_lost", lost as f64)
        .times("quiet", &calm)
        .times("flood", &wild)
        .column("SYNs/s, thousands", "flood_kpps", rate(packets.into()))
        // Of what never arrives, or is refused, no flow begins.
        .column("flows begun/s, thousands", "begun_kpps", rate(begun))
        .share(
            "new connections failed",
            "new_connections_failed",
            new.failed,
            new.ok + new.failed,
        )
        .with("records", steady - before)
        .column("records after", "records_after", after))
}

/// Records of flows and replies, of all agents together.
fn records(served: &Served<'_>) -> Result<f64> {
    let agents = served.agents.iter();
    let records = agents.map(|agent| maps::records(agent.pin_dir()));
    Ok(records.sum::<Result<usize>>()? as f64)
}
