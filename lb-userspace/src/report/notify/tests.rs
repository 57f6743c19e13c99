//! Tests of the `--notify` hook that run real shell scripts.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use lb_model::{Endpoint, EndpointCondition, Frontend};
use tokio::time::{Instant, sleep};

use super::*;

fn service_with_endpoints(conditions: &[EndpointCondition]) -> Service {
    let endpoints = conditions.iter().zip(1..).map(|(&condition, n)| {
        let endpoint = Endpoint {
            weight: 1,
            condition,
            node: None,
            name: None,
            hints: None,
        };
        (([10, 0, 0, n], 80).into(), endpoint)
    });
    let frontend = Frontend::new(([192, 0, 2, 1], 80).into(), lb_common::Protocol::Tcp);
    Service {
        frontends: [frontend].into(),
        endpoints: endpoints.collect(),
        ..Service::default()
    }
}

fn build_state(
    vip_last_octets: &[u8],
    services: &[(&str, &[EndpointCondition])],
) -> CurrentVipsAndServices {
    let services = services.iter();
    CurrentVipsAndServices {
        announced_vips: vip_last_octets
            .iter()
            .map(|&n| ([192, 0, 2, n].into(), 0))
            .collect(),
        outlasted_owner_counts: BTreeMap::new(),
        services: services
            .map(|(name, conditions)| {
                (
                    ServiceName((*name).to_owned()),
                    service_with_endpoints(conditions),
                )
            })
            .collect(),
    }
}

/// Starts a hook that runs `script`. Returns the hook, and a function that reads the lines that the
/// script has printed so far.
fn start_hook_with_script(dir: &Path, script: &str) -> (NotifyHook, impl Fn() -> Vec<String>) {
    let (program, log) = (dir.join("notify"), dir.join("log"));
    let script = format!("#!/bin/sh\nexec >> {}\n{script}\n", log.display());
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let hook = NotifyHook::start(Program::new(program), "nuc01".to_owned(), BTreeSet::new());
    let read_log = move || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    (hook, read_log)
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out after 20 s waiting until {description}"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn notify_program_runs_once_per_vip_or_service_change_without_shell_expansion_of_arguments() {
    let dir = tempfile::tempdir().unwrap();
    let (hook, output) = start_hook_with_script(dir.path(), r#"echo "$NARU_NODE $# $1 $2""#);
    let name = "-/$(id) `id`; id:80";
    let up: &[(&str, &[EndpointCondition])] = &[(
        name,
        &[EndpointCondition::Ready, EndpointCondition::Unhealthy],
    )];
    hook.state_tx.send_replace(build_state(&[1], up));
    wait_until("address-gained is delivered", || output().len() == 1).await;
    assert_eq!(output(), ["nuc01 2 address-gained 192.0.2.1"]);
    hook.state_tx.send_replace(build_state(
        &[1],
        &[(name, &[EndpointCondition::Unhealthy])],
    ));
    wait_until("service-down is delivered", || output().len() == 2).await;
    assert_eq!(output()[1], format!("nuc01 2 service-down {name}"));
    // The service is still down, so this update produces no event.
    hook.state_tx
        .send_replace(build_state(&[1], &[(name, &[])]));
    hook.state_tx.send_replace(build_state(
        &[1],
        &[(name, &[EndpointCondition::Backup(1)])],
    ));
    wait_until("service-up is delivered", || output().len() == 3).await;
    assert_eq!(output()[2], format!("nuc01 2 service-up {name}"));
    hook.state_tx.send_replace(build_state(&[], &[]));
    hook.shut_down().await;
    assert_eq!(output()[3..], ["nuc01 2 address-lost 192.0.2.1"]);
}

#[tokio::test]
async fn notify_program_has_a_concurrency_limit_and_skips_changes_reverted_while_queued() {
    let dir = tempfile::tempdir().unwrap();
    let gate = dir.path().join("gate");
    let script = format!(
        "echo $2; until [ -e {} ]; do sleep 0.02; done",
        gate.display()
    );
    let (hook, output) = start_hook_with_script(dir.path(), &script);
    let last_octets: Vec<u8> = (1..=20).collect();
    hook.state_tx.send_replace(build_state(&last_octets, &[]));
    wait_until("the concurrency limit is reached", || {
        output().len() == MAX_CONCURRENT_RUNS
    })
    .await;
    sleep(Duration::from_millis(100)).await;
    assert_eq!(output().len(), MAX_CONCURRENT_RUNS);
    // The last ten VIPs are withdrawn before the program has run for them, so they produce no
    // event.
    hook.state_tx
        .send_replace(build_state(&last_octets[..10], &[]));
    fs::write(gate, "").unwrap();
    hook.shut_down().await;
    let mut lines = output();
    lines.sort();
    let mut expected: Vec<String> = (1..=10).map(|n| format!("192.0.2.{n}")).collect();
    expected.sort();
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn a_failure_is_a_finding_until_the_program_succeeds_for_the_same_subject() {
    let dir = tempfile::tempdir().unwrap();
    let (hook, _) = start_hook_with_script(dir.path(), "test $1 = address-lost");
    let wait_for_findings = async |expected: &[&str]| {
        wait_until(&format!("the findings are {expected:?}"), || {
            let findings = hook.list_findings();
            let mut pairs = findings.iter().zip(expected);
            findings.len() == expected.len()
                && pairs.all(|(finding, words)| finding.to_string().contains(words))
        })
        .await;
    };
    let [first, second] =
        [1, 2].map(|host| format!("address-gained 192.0.2.{host}` exits with status 1"));
    hook.state_tx
        .send_replace(build_state(&[1, 2], &[("-/web:80", &[])]));
    wait_for_findings(&[&first, &second, "service-down -/web:80"]).await;
    hook.state_tx.send_replace(build_state(&[2], &[]));
    wait_for_findings(&[&second]).await;
    fs::remove_file(dir.path().join("notify")).unwrap();
    hook.state_tx.send_replace(build_state(&[], &[]));
    wait_for_findings(&["address-lost 192.0.2.2` cannot be started: No such file"]).await;
}

#[tokio::test]
async fn hanging_notify_program_is_killed_with_its_children() {
    let dir = tempfile::tempdir().unwrap();
    let pid = dir.path().join("pid");
    let mut program = Program::new("/bin/sh");
    let script = format!("sleep 600 & echo $! > {}; wait", pid.display());
    program.arguments = vec!["-c".to_owned(), script];
    let error = run_with_timeout(program, "nuc01".to_owned(), Duration::from_secs(2))
        .await
        .unwrap_err();
    assert!(error.contains("was killed"), "{error}");
    let child = fs::read_to_string(&pid).unwrap();
    let status = format!("/proc/{}/stat", child.trim());
    // A killed process either disappears or remains a zombie until it is reaped.
    let is_alive = || fs::read_to_string(&status).is_ok_and(|stat| !stat.contains(") Z"));
    wait_until("the child process is killed", || !is_alive()).await;
}

#[tokio::test]
async fn address_gained_is_repeated_once_after_another_node_has_had_the_address_too() {
    let dir = tempfile::tempdir().unwrap();
    let (hook, output) = start_hook_with_script(dir.path(), "echo $1");
    let mut state = build_state(&[1], &[]);
    hook.state_tx.send_replace(state.clone());
    wait_until("address-gained is delivered", || output().len() == 1).await;
    state
        .outlasted_owner_counts
        .insert([192, 0, 2, 1].into(), 1);
    hook.state_tx.send_replace(state);
    hook.shut_down().await;
    assert_eq!(output(), ["address-gained"; 2]);
}
