//! Checks that no client pays for another's traffic, on small flow tables and few SNAT ports.
//!
//! One-off queries with slow answers, one-way senders, lasting UDP flows, long TCP connections and a SYN flood share two
//! nodes. Meanwhile the tables grow, a backend stalls and fails, and an address moves. `NARU_CROWDING_SEED` selects another
//! seed.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod clients;
mod lan;

use std::{process::ExitCode, sync::LazyLock, time::Duration};

use libtest_mimic::{Arguments, Failed};
use naru_tests::trials;

use crate::{
    clients::{Clients, Load, Outcome},
    lan::Lan,
};

/// The simulated time between two rounds of packets.
const STEP: Duration = Duration::from_millis(50);

static OUTCOME: LazyLock<Outcome> = LazyLock::new(run_scenario);

fn main() -> ExitCode {
    let check = |name: &str, select: fn(&Outcome) -> &[String]| {
        trials::timed_trial(name, move || match select(&OUTCOME) {
            [] => Ok(()),
            faults => Err(Failed::from(format!(
                "{} times, first: {}",
                faults.len(),
                faults[0]
            ))),
        })
    };
    let trials = vec![
        check(
            "crowding: no answer within 10 s reaches another client",
            |outcome| &outcome.leaks,
        ),
        check(
            "crowding: no established flow is lost among finished ones",
            |outcome| &outcome.broken_flows,
        ),
        check(
            "crowding: SYNs and one-way datagrams are not dropped",
            |outcome| &outcome.needless_drops,
        ),
    ];
    trials::run_trials(&Arguments::from_args(), trials)
}

fn run_scenario() -> Outcome {
    let seed = std::env::var("NARU_CROWDING_SEED")
        .map_or(0x6e61_7275, |text| text.parse().expect("a number"));
    println!("NARU_CROWDING_SEED={seed}");
    let (mut lan, mut clients) = (Lan::new(), Clients::new(seed));
    let mut run = |lan: &mut Lan, seconds: u32, load: Load| {
        for _ in 0..seconds * 20 {
            clients.send_due_packets(lan, load);
            lan.wait(STEP);
        }
        lan.sweep_flows();
    };
    run(&mut lan, 12, Load::Ordinary);
    lan.start_growth();
    run(&mut lan, 3, Load::Ordinary);
    lan.finish_growth();
    run(&mut lan, 28, Load::Ordinary);
    lan.move_vip();
    run(&mut lan, 8, Load::Ordinary);
    for is_healthy in [false, true] {
        lan.set_health_of_resolver(is_healthy);
        run(&mut lan, 2, Load::Ordinary);
    }
    run(&mut lan, 6, Load::Flood);
    run(&mut lan, 8, Load::StalledResolversAndFlood);
    run(&mut lan, 12, Load::Ordinary);
    lan.move_vip();
    run(&mut lan, 28, Load::Ordinary);
    let evictions = lan.count_evictions();
    let outcome = clients.into_outcome();
    println!(
        "{} of {} answers delivered, {evictions} evictions",
        outcome.delivered_answers, outcome.sent_answers
    );
    // A datapath that drops everything would leak nothing.
    assert!(evictions > 10_000 && outcome.delivered_answers > outcome.sent_answers / 2);
    outcome
}
