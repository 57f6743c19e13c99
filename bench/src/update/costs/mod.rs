//! The `costs` benchmark: what one use of each feature costs the agent, at several sizes.

mod backends;
mod idle;
mod meter;
mod services;
mod takeover;

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use anyhow::{Context, Result};
use naru_lab::{AgentOptions, Lab};

use crate::{
    args::{CostsArgs, CostsPart},
    report::{Report, Row},
};

/// The name of each step with its unit, and its cost.
type Costs = Vec<(&'static str, f64)>;

/// Measures each part at each size, and right afterwards the baseline.
pub(crate) fn run_benchmark(args: &CostsArgs) -> Result<Report> {
    let naru = crate::select_naru_binary(args.naru.as_deref())?;
    let baseline = args.baseline.as_deref();
    let baseline = baseline.map(|path| crate::select_naru_binary(Some(path)));
    let baseline = baseline.transpose()?;
    let mut report = Report::default();
    for part in &args.part {
        let size_count = match part {
            CostsPart::Idle => 1,
            _ => args.services.len(),
        };
        for &size in args.services.iter().take(size_count) {
            let (title, costs) = measure_part(*part, &naru, size)?;
            let baseline_costs = match &baseline {
                Some(baseline) => measure_part(*part, baseline, size).context("baseline")?.1,
                None => Vec::new(),
            };
            for (index, (step, cost)) in costs.into_iter().enumerate() {
                let mut row = Row::new(&title, step)
                    .with_json_value("services", size)
                    .with_number("cost", "cost", cost);
                if let Some(&(_, other)) = baseline_costs.get(index) {
                    row = row
                        .with_number("baseline", "baseline_cost", other)
                        .with_number("× baseline", "ratio_to_baseline", cost / other);
                }
                super::print_and_add_row(&mut report, row);
            }
        }
    }
    Ok(report)
}

/// Returns the title and the costs of a part, whose own size follows from a number of Services.
fn measure_part(part: CostsPart, naru: &Path, services: u32) -> Result<(String, Costs)> {
    let (count, unit, measure): (_, _, fn(&Path, u32) -> Result<Costs>) = match part {
        CostsPart::Services => (services, "Services", services::measure_steps),
        CostsPart::Names => (services / 20, "backends by name", backends::measure_names),
        CostsPart::Checks => (services / 10, "health checks", backends::measure_checks),
        CostsPart::Takeover => (
            services * 10,
            "replicated flows",
            takeover::measure_takeover,
        ),
        CostsPart::Refusal => (
            services / 5 * 4,
            "frontends of one service, with four times as many servers",
            backends::measure_check_of_oversized_service,
        ),
        CostsPart::Idle => return Ok(("Idle agents".to_owned(), idle::measure_groups(naru)?)),
    };
    Ok((format!("{count} {unit}"), measure(naru, count)?))
}

/// Writes a configuration file, and returns the options of an agent that reads it.
fn write_config(lab: &Lab, naru: &Path, config: &serde_json::Value) -> Result<AgentOptions> {
    let path = lab.dir().join("naru.yaml");
    fs::write(&path, config.to_string()).with_context(|| path.display().to_string())?;
    Ok(AgentOptions::new(naru).arg("--config").arg(path))
}

/// Like [`write_config`], for the agents of a group.
fn write_group_config(lab: &Lab, naru: &Path, config: &serde_json::Value) -> Result<AgentOptions> {
    let key = lab.dir().join("gossip.key");
    let mut file = OpenOptions::new();
    let mut file = file.write(true).create_new(true).mode(0o600).open(&key)?;
    writeln!(file, "{:064x}", fastrand::u128(..))?;
    let options = write_config(lab, naru, config)?;
    Ok(options.arg("--gossip-key").arg(key))
}
