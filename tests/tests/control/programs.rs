//! The administrator's checks and notify programs under the package's units.

use std::{thread::sleep, time::Duration};

use libtest_mimic::{Failed, Trial};
use naru_lab::{Lab, Topology, retry_until_ok};
use naru_tests::{PackagedHost, trials::timed_trial};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Starts a server under its own account, with a socket for that account's group.
const START_REDIS: &str = "install -d -o redis -g redis -m 750 /run/redis
    systemd-run --unit=server --uid=redis redis-server --port 0 --dir /run/redis --unixsocket /run/redis/socket --unixsocketperm 770
    until redis-cli -s /run/redis/socket ping; do sleep 0.1; done";

/// Scripts with their `user`, and whether they pass in a shell.
const CHECKS: [(&str, &str, bool); 10] = [
    ("kill -0 $(pidof redis-server)", "", true),
    ("redis-cli -s /run/redis/socket ping", "", true),
    ("runuser -u redis -- true", "", true),
    ("date >>/var/log/check.log", "", true),
    ("cat ~/.my.cnf", "", true),
    ("test $PASSWORD = ferry", "", true),
    ("test ! -e /tmp/maintenance", "", false),
    (
        "redis-cli -s /run/redis/socket ping && test $HOME = /home/monitor",
        "monitor",
        true,
    ),
    ("cat /root/.my.cnf", "monitor", false),
    ("sleep 600", "", false),
];

pub(crate) fn list_trials() -> [Trial; 3] {
    [
        timed_trial(
            "programs::checks_give_the_results_of_a_shell",
            compare_checks_with_shell,
        ),
        timed_trial(
            "programs::a_notify_program_has_the_rights_of_root",
            follow_notify_program,
        ),
        timed_trial(
            "programs::a_replaceable_program_stays_restricted",
            restrict_replaceable_program,
        ),
    ]
}

fn boot_with_package(lab: &Lab) -> Result<PackagedHost<'_>, Failed> {
    let host = PackagedHost::boot(lab, "nuc01");
    host.run_script(
        "apt-get install; useradd --system --groups redis --home /home/monitor monitor",
    )?;
    Ok(host)
}

fn write_script(host: &PackagedHost<'_>, path: &str, text: &str) -> Result<(), Failed> {
    host.write_file(path, &format!("#!/bin/sh -e\n{text}"));
    host.run_script(&format!("chmod 755 {path}"))?;
    Ok(())
}

/// Waits until `script` succeeds.
fn wait_for(host: &PackagedHost<'_>, script: &str) -> Result<(), Failed> {
    let result = retry_until_ok(TIMEOUT, || host.run_script(script));
    result.map(drop).map_err(|error| {
        let journals = ["naru", "naru-programs"].map(|unit| host.read_journal(unit));
        format!("{error}\n{}", journals.concat()).into()
    })
}

fn compare_checks_with_shell() -> Result<(), Failed> {
    let lab = Lab::build(Topology::with_node_count(1))?;
    let host = boot_with_package(&lab)?;
    host.run_script(START_REDIS)?;
    host.run_script(
        "touch /tmp/maintenance /root/.my.cnf; echo PASSWORD=ferry >>/etc/naru/naru.env",
    )?;
    let mut config = "floating_addresses:".to_owned();
    for (number, (script, user, _)) in (200..).zip(CHECKS) {
        // The agent's own unit hides /root and /home.
        let (path, user) = match user {
            "" => (format!("/root/check{number}"), String::new()),
            _ => (format!("/home/check{number}"), format!("user: {user}")),
        };
        write_script(&host, &path, script)?;
        config += &format!(
            "\n- {{addresses: [192.168.56.{number}], health_checks: [{{command: [{path}], interval: 1s, timeout: 1s, {user}}}]}}"
        );
    }
    host.write_file("/etc/naru/naru.yaml", &config);
    host.run_script("naru check --strict /etc/naru/naru.yaml; systemctl start naru")?;
    for (number, (_, _, passes)) in (200..).zip(CHECKS) {
        wait_for(
            &host,
            &match passes {
                true => format!("ip address | grep 192.168.56.{number}/"),
                false => format!("journalctl --unit=naru | grep 'of 192.168.56.{number} fails'"),
            },
        )?;
    }
    let read_journals = || ["naru", "naru-programs"].map(|unit| host.read_journal(unit));
    let count_runs = || {
        Ok::<u32, Failed>(
            host.run_script("wc -l </var/log/check.log")?
                .trim()
                .parse()?,
        )
    };
    let ([_, before], run_count) = (read_journals(), count_runs()?);
    wait_for(
        &host,
        &format!("test $(wc -l </var/log/check.log) -ge {}", run_count + 4),
    )?;
    let [of_agent, after] = read_journals();
    assert!(of_agent.contains("was killed after 1s"), "{of_agent}");
    assert!(!of_agent.contains("program-restricted"), "{of_agent}");
    // Only the script with `runuser` writes to the journal, by PAM.
    let added = after[before.len()..].lines();
    assert_eq!(
        Vec::from_iter(added.filter(|line| !line.contains("pam_"))),
        [""; 0]
    );
    host.run_script(
        "test $(pgrep --count --exact --full 'sleep 600') -le 2
         grep 'NoNewPrivs:.1' /proc/$(systemctl show --property=MainPID --value naru)/status
         systemctl stop naru",
    )?;
    wait_for(
        &host,
        "! systemctl is-active naru-programs && ! pgrep --exact --full 'sleep 600'",
    )
}

fn follow_notify_program() -> Result<(), Failed> {
    let lab = Lab::build(Topology::with_node_count(2))?;
    let [host, standby] = ["nuc01", "nuc02"].map(|name| PackagedHost::boot(&lab, name));
    let config = "nodes: {nuc01: 192.168.56.101, nuc02: 192.168.56.102}\n\
        floating_addresses: [{addresses: [192.168.56.11], priority: {nuc01: 150, nuc02: 100}, health_checks: [{command: [/etc/naru/revive]}]}]";
    let revive = "[ ! -e /tmp/revived ] || exit 0; touch /tmp/revived
        sh -c 'while echo alive; do touch /tmp/alive-too; sleep 0.2; done' &";
    for host in [&host, &standby] {
        host.run_script("apt-get install; install -m 600 gossip.key /etc/naru/")?;
        write_script(host, "/etc/naru/revive", revive)?;
        host.write_file("/etc/naru/naru.yaml", config);
    }
    write_script(
        &host,
        "/etc/naru/notify",
        "echo $1 $NARU_NODE >>/tmp/events
         test ! -e /tmp/broken
         [ $1 = address-gained ] || { sleep 1; touch /tmp/lost; exit; }
         mount -t tmpfs shared-disk /srv
         sh -c 'while echo alive; do touch /tmp/alive; sleep 0.2; done' &",
    )?;
    host.run_script(r#"sed -i 's|^NARU_ARGS="|&--notify /etc/naru/notify |' /etc/naru/naru.env; systemctl start naru"#)?;
    wait_for(&host, "findmnt --source shared-disk && test -e /tmp/alive")?;
    standby.run_script("systemctl start naru")?;
    let events = host.run_script("cat /tmp/events")?;
    assert!(
        events.trim_end().ends_with("address-gained nuc01"),
        "{events}"
    );

    host.run_script("systemctl restart naru")?;
    sleep(Duration::from_secs(1));
    assert_eq!(
        host.run_script("rm /tmp/alive /tmp/alive-too; cat /tmp/events")?,
        events
    );
    wait_for(&host, "test -e /tmp/alive -a -e /tmp/alive-too")?;
    // The last host would keep its address.
    wait_for(&standby, "naru status | grep 'No problems'")?;
    host.run_script("rm -f /tmp/lost; systemctl stop naru; test -e /tmp/lost")?;

    host.run_script("touch /tmp/broken; systemctl start naru")?;
    wait_for(
        &host,
        "naru status | grep 'address-gained 192.168.56.11. exits with status 1'",
    )?;
    host.run_script("rm /tmp/broken; ip address flush to 192.168.56.11")?;
    wait_for(&host, "naru status | grep 'No problems'")?;
    host.run_script("chmod -x /etc/naru/notify")?;
    wait_for(
        &host,
        "naru status | grep 'cannot be run: Permission denied'",
    )?;
    let status = host.run_script("naru status")?;
    assert!(status.contains("notify-fails"), "{status}");
    Ok(())
}

fn restrict_replaceable_program() -> Result<(), Failed> {
    const IS_RESTRICTED: &str =
        "rm -f /run/naru/rights; sleep 1; grep 'NoNewPrivs:.1' /run/naru/rights";
    const IS_UNRESTRICTED: &str =
        "rm -f /run/naru/rights; sleep 1; grep 'NoNewPrivs:.0' /run/naru/rights";
    let lab = Lab::build(Topology::with_node_count(1))?;
    let host = boot_with_package(&lab)?;
    host.run_script("mkdir /srv/app")?;
    write_script(
        &host,
        "/srv/app/check",
        "cat /proc/self/status >/run/naru/rights",
    )?;
    host.write_file(
        "/etc/naru/naru.yaml",
        "floating_addresses: [{addresses: [192.168.56.11], health_checks: [{command: [/srv/app/check], interval: 500ms, timeout: 500ms}]}]",
    );
    host.run_script("systemctl start naru")?;
    for (mistake, remedy) in [
        ("chown monitor /srv/app", "chown -h root /srv/app"),
        ("chmod g+w /srv/app/check", "chmod go-w /srv/app/check"),
        (
            "chown monitor /etc/naru/naru.yaml",
            "chown -h root /etc/naru/naru.yaml",
        ),
        (
            "systemctl stop naru-programs",
            "systemctl start naru-programs.service",
        ),
    ] {
        host.run_script(mistake)?;
        wait_for(
            &host,
            &format!(
                "naru status | grep program-restricted; naru status | grep '{remedy}'; {IS_RESTRICTED}"
            ),
        )?;
        let report = host.run_script("naru check --strict /etc/naru/naru.yaml")?;
        assert!(
            report.contains(remedy) || remedy.contains("systemctl"),
            "{report}"
        );
        host.run_script(remedy)?;
        wait_for(
            &host,
            &format!("naru status | grep 'No problems'; {IS_UNRESTRICTED}"),
        )?;
    }
    write_script(&host, "/srv/app/check", "id -un >>/tmp/users")?;
    host.run_script(
        "systemctl stop naru; rm -f /tmp/users; chown monitor /srv/app/check
         sed -i 's/interval:/user: nobody, &/' /etc/naru/naru.yaml; systemctl start naru",
    )?;
    let finding = "program-replaceable";
    wait_for(
        &host,
        &format!("naru status | grep {finding}; test $(sort -u /tmp/users) = nobody"),
    )
}
