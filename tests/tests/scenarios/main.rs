//! Generated scenarios: combinations of a set-up, hosts, a service, backends, clients, traffic and
//! an event ([`naru_lab::scenario`]). Each is checked against the [`promises`], for a true status
//! ([`judge`]), for [`own_packets`] at the backends, and against [`conntrack`].
//!
//! `NARU_SCENARIOS` selects them, with items separated by commas:
//!
//! | item | scenarios |
//! |---|---|
//! | `sample` (the default) | a fixed sample that has every value |
//! | `alone` | each value with only those that it needs |
//! | `pairs` | every pair of values |
//! | `17` or `0-59` | those of these seeds |
//! | `dsr ipv6 0-59` | those of these seeds that are drawn to have these values |
//! | `join dsr agent-killed` | the one with these values, and defaults |
//!
//! The first failed scenario of a run is shrunk, unless `NARU_SHRINK` is `0`. With `NARU_EXCUSE=0`,
//! the [`known_failures`] fail too.
#![allow(clippy::unwrap_used, unreachable_pub, reason = "a test")]

mod conntrack;
mod finding;
mod judge;
mod known_failures;
mod observations;
mod own_packets;
mod promises;
mod selection;
mod shrink;
mod trial;

use std::{
    collections::BTreeMap,
    env, fs,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
};

use libtest_mimic::{Arguments, Failed, Trial};
use naru_lab::scenario::{Scenario, Value, Values};
use naru_tests::trials::{run_trials, timed_trial};

use crate::{
    finding::{Finding, Kind},
    known_failures::{FIXED_FAILURES, KNOWN_FAILURES},
    trial::run_scenario,
};

const SELECTION_VARIABLE: &str = "NARU_SCENARIOS";
const PROMISES_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/dev/promises.md");
const GENERATED_START: &str = "<!-- promises -->\n";
const GENERATED_END: &str = "<!-- /promises -->\n";

/// Whether a scenario of this run has been shrunk. That takes minutes, and later failures often
/// have the same cause.
static HAS_SHRUNK: AtomicBool = AtomicBool::new(false);

fn main() -> ExitCode {
    let selection = env::var(SELECTION_VARIABLE).unwrap_or_else(|_| "sample".to_owned());
    let mut trials = vec![
        timed_trial("the_docs_have_the_table_of_promises", check_documentation),
        timed_trial("no_fixed_failure_is_excused", known_failures::check_excuses),
        timed_trial("a_failure_is_shrunk_to_its_cause", check_shrinking),
        timed_trial(
            "a_widened_port_explains_one_early_health_check",
            own_packets::check_allowance_for_an_edit,
        ),
        timed_trial(
            "a_node_counts_as_the_owner_only_while_it_has_the_address",
            observations::check_periods_of_ownership,
        ),
    ];
    for item in selection.split(',').map(str::trim) {
        match select_trials(item) {
            Ok(selected) => trials.extend(selected),
            Err(error) => {
                eprintln!("{SELECTION_VARIABLE}: {error}");
                return ExitCode::FAILURE;
            }
        }
    }
    run_trials(&Arguments::from_args(), trials)
}

fn select_trials(item: &str) -> naru_lab::Result<Vec<Trial>> {
    let (values, seeds) = item.rsplit_once(' ').unwrap_or(("", item));
    let (first, last) = seeds.split_once('-').unwrap_or((seeds, seeds));
    let scenarios = match (item, first.parse(), last.parse()) {
        ("sample", ..) => selection::select_sample(),
        ("alone", ..) => selection::isolate_each_value(),
        ("pairs", ..) => {
            let fixed = FIXED_FAILURES.iter().map(|scenario| scenario.parse());
            let pairs = selection::cover_all_pairs().into_iter().map(Ok);
            pairs.chain(fixed).collect::<Result<_, _>>()?
        }
        (_, Ok(first), Ok(last)) => {
            let values: Values = values.parse()?;
            (first..=last)
                .map(|seed| selection::draw_scenario(values, seed))
                .collect()
        }
        _ => vec![item.parse()?],
    };
    let trial =
        |scenario: Scenario| timed_trial(scenario.to_string(), move || check_scenario(scenario));
    Ok(scenarios.into_iter().map(trial).collect())
}

/// Runs a scenario, and returns the findings that no known failure excuses, with the details.
fn find_new_faults(scenario: Scenario) -> (Vec<Finding>, String) {
    let may_excuse = env::var("NARU_EXCUSE").as_deref() != Ok("0");
    let is_known = |finding: &Finding| {
        may_excuse
            && KNOWN_FAILURES
                .iter()
                .any(|known| known.excuses(scenario, finding))
    };
    let mut outcome = run_scenario(scenario, &is_known);
    outcome.findings.retain(|finding| !is_known(finding));
    outcome.findings.sort_by_key(|finding| finding.kind);
    (outcome.findings, outcome.details)
}

fn check_scenario(scenario: Scenario) -> Result<(), Failed> {
    let (findings, details) = find_new_faults(scenario);
    let Some(first) = findings.first().cloned() else {
        return Ok(());
    };
    let (mut smallest, mut report) = (scenario, (findings, details));
    let may_shrink = env::var("NARU_SHRINK").as_deref() != Ok("0");
    let mut fails_again = |scenario| {
        let (findings, details) = find_new_faults(scenario);
        let is_same = findings.iter().any(|finding| finding.kind == first.kind);
        if is_same {
            report = (findings, details);
        }
        is_same
    };
    // Leaving values out tells nothing about a failure that comes only now and then.
    if may_shrink && !HAS_SHRUNK.swap(true, Ordering::Relaxed) && fails_again(scenario) {
        smallest = shrink::shrink(scenario, &first, fails_again);
    }
    Err(format!(
        "{}{}\nrun it again:  {SELECTION_VARIABLE}='{smallest}' cargo xtask test scenarios\n\
         bring it up:   cargo xtask lab up scenario {smallest}\n\n{}",
        smallest.describe(),
        summarize_findings(&report.0),
        report.1
    )
    .into())
}

/// Lists the first finding of each kind, client and traffic, with the number of the others.
fn summarize_findings(findings: &[Finding]) -> String {
    let mut groups: BTreeMap<_, Vec<&Finding>> = BTreeMap::new();
    for finding in findings {
        let key = (finding.kind, finding.client, finding.traffic);
        groups.entry(key).or_default().push(finding);
    }
    let lines = groups.values().map(|group| match group.len() - 1 {
        0 => format!("\n! {}", group[0]),
        more => format!("\n! {} (and {more} more)", group[0]),
    });
    lines.collect::<String>() + "\n"
}

/// Compares the page with the table of promises, or updates it if `NARU_DOCS` is `write`.
fn check_documentation() -> Result<(), Failed> {
    let page = fs::read_to_string(PROMISES_PAGE)?;
    let (before, rest) = page.split_once(GENERATED_START).ok_or("no start marker")?;
    let (_, after) = rest.split_once(GENERATED_END).ok_or("no end marker")?;
    let mut tables = promises::render_tables();
    if !KNOWN_FAILURES.is_empty() {
        tables += "\n| known failure |\n|---|\n";
    }
    for known in KNOWN_FAILURES {
        tables += &format!("| {} |\n", known.description);
    }
    let expected = [before, GENERATED_START, &tables, GENERATED_END, after].concat();
    if env::var("NARU_DOCS").as_deref() == Ok("write") {
        return Ok(fs::write(PROMISES_PAGE, expected)?);
    }
    let remedy = "docs/dev/promises.md is out of date: run `cargo xtask docs`";
    (page == expected).then_some(()).ok_or(remedy.into())
}

fn check_shrinking() -> Result<(), Failed> {
    let large = "manifests third-node masquerade firewall vpn dsr maglev ipv6 udp routed-pod \
                 pod-client lan-client chat udp-flow agent-killed";
    let finding = Finding::new(Kind::Broken, "").of_client(Value::PodClient, Value::Chat);
    let cause = [Value::Firewall, Value::Ipv6, Value::AgentKilled];
    let fails = |scenario: Scenario| cause.iter().all(|value| scenario.has(*value));
    let small = shrink::shrink(large.parse()?, &finding, fails);
    assert_eq!(
        small.to_string(),
        "file firewall ipv6 pod-client chat agent-killed"
    );
    Ok(())
}
