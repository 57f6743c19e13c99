//! Programs that are told, with real processes.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use lb_model::{Condition, Endpoint, Frontend};
use tokio::time::{Instant, sleep};

use super::*;

fn service(conditions: &[Condition]) -> Service {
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
    let frontend = Frontend {
        addr: ([192, 0, 2, 1], 80).into(),
        protocol: lb_common::Protocol::Tcp,
    };
    Service {
        frontends: [frontend].into(),
        endpoints: endpoints.collect(),
        ..Service::default()
    }
}

fn now(addresses: &[u8], services: &[(&str, &[Condition])]) -> Now {
    let services = services.iter();
    Now {
        addresses: addresses.iter().map(|&n| [192, 0, 2, n].into()).collect(),
        services: services
            .map(|(name, it)| (ServiceName((*name).to_owned()), service(it)))
            .collect(),
    }
}

/// A hook that runs this script, and what that has written so far.
fn hook(dir: &Path, script: &str) -> (Hook, impl Fn() -> Vec<String>) {
    let (program, log) = (dir.join("notify"), dir.join("log"));
    let script = format!("#!/bin/sh\nexec >> {}\n{script}\n", log.display());
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let hook = Hook::start(program, "nuc01".to_owned(), BTreeSet::new());
    let read = move || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    (hook, read)
}

async fn wait(what: &str, so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !so() {
        assert!(Instant::now() < deadline, "not in 20 s: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn each_change_is_told_once_and_text_stays_text() {
    let dir = tempfile::tempdir().unwrap();
    let (hook, told) = hook(dir.path(), r#"echo "$NARU_NODE $# $1 $2""#);
    let name = "-/$(id) `id`; id:80";
    let up: &[(&str, &[Condition])] = &[(name, &[Condition::Ready, Condition::Unhealthy])];
    hook.now.send_replace(now(&[1], up));
    wait("the address is told", || told().len() == 1).await;
    assert_eq!(told(), ["nuc01 2 address-gained 192.0.2.1"]);
    hook.now
        .send_replace(now(&[1], &[(name, &[Condition::Unhealthy])]));
    wait("the service is told", || told().len() == 2).await;
    assert_eq!(told()[1], format!("nuc01 2 service-down {name}"));
    // The same again is no news.
    hook.now.send_replace(now(&[1], &[(name, &[])]));
    hook.now
        .send_replace(now(&[1], &[(name, &[Condition::Backup])]));
    wait("the service is back", || told().len() == 3).await;
    assert_eq!(told()[2], format!("nuc01 2 service-up {name}"));
    hook.now.send_replace(now(&[], &[]));
    hook.end().await;
    assert_eq!(told()[3..], ["nuc01 2 address-lost 192.0.2.1"]);
}

#[tokio::test]
async fn few_run_at_a_time_and_what_has_changed_back_is_not_told() {
    let dir = tempfile::tempdir().unwrap();
    let gate = dir.path().join("gate");
    let script = format!(
        "echo $2; until [ -e {} ]; do sleep 0.02; done",
        gate.display()
    );
    let (hook, told) = hook(dir.path(), &script);
    let many: Vec<u8> = (1..=20).collect();
    hook.now.send_replace(now(&many, &[]));
    wait("as many run as may", || told().len() == AT_ONCE).await;
    sleep(Duration::from_millis(100)).await;
    assert_eq!(told().len(), AT_ONCE);
    // Those that were told have gone again by the time that their program ends.
    hook.now.send_replace(now(&many[..10], &[]));
    fs::write(gate, "").unwrap();
    hook.end().await;
    let mut told = told();
    told.sort();
    let mut expected: Vec<String> = (1..=10).map(|n| format!("192.0.2.{n}")).collect();
    expected.sort();
    assert_eq!(told, expected);
}

#[tokio::test]
async fn what_fails_or_takes_too_long_is_an_error() {
    let failed = run(Command::new("false"), LIMIT).await.unwrap_err();
    assert!(failed.contains("exit status: 1"), "{failed}");
    let missing = run(Command::new("/nowhere/notify"), LIMIT)
        .await
        .unwrap_err();
    assert!(missing.contains("cannot be started"), "{missing}");
}

#[tokio::test]
async fn one_that_hangs_is_killed_with_its_children() {
    let dir = tempfile::tempdir().unwrap();
    let pid = dir.path().join("pid");
    let mut command = Command::new("sh");
    let script = format!("sleep 600 & echo $! > {}; wait", pid.display());
    command.args(["-c", &script]);
    let error = run(command, Duration::from_secs(2)).await.unwrap_err();
    assert!(error.contains("was killed"), "{error}");
    let child = fs::read_to_string(&pid).unwrap();
    let status = format!("/proc/{}/stat", child.trim());
    // Gone, or a zombie until somebody asks for it.
    let lives = || fs::read_to_string(&status).is_ok_and(|it| !it.contains(") Z"));
    wait("its child is killed, too", || !lives()).await;
}
