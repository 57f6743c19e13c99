//! Runs each complete configuration of the manual, the READMEs, `--help` and the package on untouched hosts.

mod site;
mod text;

use std::{fs, time::Duration};

use lb_source::ConfigSource;
use libtest_mimic::{Failed, Trial};
use naru_lab::retry_until_ok;
use naru_tests::{Bird, PackagedHost, trials::timed_trial};

use self::{site::Site, text::Example};
use crate::servers::START_POSTGRESQL;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of requests in a row that each frontend must serve, which reaches every backend of a round robin.
const REQUEST_COUNT: usize = 6;
/// The number of examples below which the search for them must be broken.
const MIN_EXAMPLE_COUNT: usize = 15;

pub(crate) fn list_trials() -> impl Iterator<Item = Trial> {
    let examples = text::list_examples();
    assert!(
        examples.len() >= MIN_EXAMPLE_COUNT,
        "only {} examples",
        examples.len()
    );
    let trials = examples.into_iter();
    trials.map(|example| {
        timed_trial(
            format!("an_example_serves_a_client::{}", example.name),
            move || check_example(&example),
        )
    })
}

/// Runs a command as it is written. A file runs with the package's unit, and then from a terminal.
fn check_example(example: &Example) -> Result<(), Failed> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, &example.file)?;
    let loaded = ConfigSource::Config(file.path().to_owned()).load();
    let site = Site::build(&loaded.map_err(|error| format!("{error:?}"))?.desired);
    let nodes = site.lab.topology().nodes.iter();
    let hosts = Vec::from_iter(nodes.map(|node| PackagedHost::boot(&site.lab, &node.name)));
    let _router = example.file.contains("bgp:").then(|| {
        let mut blocks = text::list_code_blocks(&example.page).into_iter();
        let config = blocks.find(|block| block.contains("protocol bgp"));
        Bird::start(&site.lab, &config.expect("the page configures BIRD"))
    });
    for host in &hosts {
        host.run_script("apt-get install")?;
        if hosts.len() > 1 {
            host.run_script("install -m 600 gossip.key /etc/naru/")?;
        }
        if example.file.contains("user=monitor") {
            host.run_script(&format!(
                "{START_POSTGRESQL}
                 su postgres -c 'createuser monitor'
                 sed -i '1i host all monitor 127.0.0.1/32 trust' /etc/postgresql/*/main/pg_hba.conf
                 pg_ctlcluster $version main reload"
            ))?;
        }
        if example.command.is_none() {
            host.write_file("/etc/naru/naru.yaml", &example.file);
            host.run_script("naru check --strict /etc/naru/naru.yaml")?;
        }
    }
    let from_terminal = |command| format!("systemd-run --unit=terminal {command}");
    let starts = match example.command.as_deref() {
        Some(command) => vec![from_terminal(command)],
        None => vec![
            "systemctl enable --now naru".to_owned(),
            from_terminal("naru agent"),
        ],
    };
    for start in starts {
        let run_on_each = |script| {
            hosts
                .iter()
                .map(|host| host.run_script(script))
                .collect::<Result<String, _>>()
        };
        run_on_each(&start)?;
        if let Err(error) = retry_until_ok(TIMEOUT, || check_service(&site, &hosts)) {
            return Err(format!(
                "after `{start}`: {error}\n{}",
                run_on_each("journalctl --output=cat --unit=naru --unit=terminal")?
            )
            .into());
        }
        run_on_each("systemctl stop naru 'terminal.*'; naru detach")?;
    }
    Ok(())
}

fn check_service(site: &Site, hosts: &[PackagedHost<'_>]) -> Result<(), String> {
    assert!(!site.frontends.is_empty());
    for frontend in &site.frontends {
        let served = (0..REQUEST_COUNT).try_for_each(|_| site.ask(*frontend));
        served.map_err(|error| format!("{frontend}: {error}"))?;
    }
    for host in hosts {
        let status = host
            .run_script("naru status")
            .map_err(|error| error.to_string())?;
        let knows_all = hosts.iter().all(|other| status.contains(other.name));
        if !status.contains("No problems") || !knows_all {
            return Err(status);
        }
    }
    Ok(())
}
