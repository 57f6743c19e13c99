//! Inspects the files of the administrator's programs from time to time, so that a fault is known before a
//! failover needs the program.

use std::{collections::BTreeSet, io, time::Duration};

use lb_findings::{Finding, FindingId};
use lb_linux::program::{Launcher, Program, Readiness, Restriction};
use lb_model::DesiredState;

use crate::{options::Options, runtime::paced_job::PacedJob};

const INSPECTION_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct ProgramInspector {
    job: PacedJob<Vec<Finding>>,
    findings: Vec<Finding>,
}

impl ProgramInspector {
    /// Takes the result of the last inspection, and starts the next one if it is due.
    pub(super) fn poll(&mut self, options: &Options, desired: &DesiredState) {
        match self.job.take_result() {
            Some(Ok(findings)) => self.findings = findings,
            Some(Err(error)) => tracing::warn!("the programs cannot be inspected: {error:#}"),
            None => {}
        }
        if !self.job.is_due(INSPECTION_INTERVAL) {
            return;
        }
        let (launcher, notify) = (Launcher::from_environment(), options.notify_program.clone());
        let checks = options
            .config_source
            .is_plain()
            .then(|| lb_health::list_programs(desired));
        self.job
            .start(move || inspect_programs(&launcher, checks.unwrap_or_default(), notify));
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}

fn inspect_programs(
    launcher: &Launcher,
    checks: BTreeSet<Program>,
    notify: Option<Program>,
) -> io::Result<Vec<Finding>> {
    let mut findings = BTreeSet::new();
    for program in checks.iter().chain(&notify) {
        let name = program.path.display();
        findings.insert(match launcher.inspect(program)? {
            Readiness::Restricted(restriction) => report_restriction(program, &restriction),
            Readiness::Unrunnable(fault) if notify.as_ref() == Some(program) => {
                let cause = format!("the notify program cannot be run: {fault}");
                Finding::new(FindingId::NotifyFails, name, cause)
                    .with_remedy("give --notify the absolute path of an executable file")
            }
            // A check that cannot run reports that itself.
            Readiness::Ready | Readiness::Unrunnable(_) => continue,
        });
    }
    Ok(findings.into_iter().collect())
}

pub(crate) fn report_restriction(program: &Program, restriction: &Restriction) -> Finding {
    let account = program.user.as_deref().unwrap_or("root");
    let cause = format!(
        "naru.service runs this program with its own restrictions, and not with the rights of {account}, because {}",
        restriction.cause
    );
    let command = Vec::from_iter(restriction.command.iter().map(String::as_str));
    Finding::new(FindingId::ProgramRestricted, program.path.display(), cause)
        .with_command(&restriction.advice, &command)
}
