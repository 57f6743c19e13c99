//! Inspects the files of the administrator's programs from time to time, so that a fault is known before a
//! failover needs the program.

use std::{collections::BTreeSet, io, time::Duration};

use lb_findings::{Finding, FindingId};
use lb_linux::program::{Launcher, Program, Readiness};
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
        let checks = checks.unwrap_or_default();
        if checks.is_empty() && notify.is_none() {
            self.findings.clear();
        } else {
            self.job
                .start(move || inspect_programs(&launcher, checks, notify));
        }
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
        findings.extend(match launcher.inspect(program)? {
            Readiness::Unrunnable(fault) if notify.as_ref() == Some(program) => {
                let cause = format!("the notify program cannot be run: {fault}");
                let finding = Finding::new(FindingId::NotifyFails, name, cause);
                Some(finding.with_remedy("give --notify the absolute path of an executable file"))
            }
            readiness => report_restriction(program, readiness),
        });
    }
    Ok(findings.into_iter().collect())
}

/// Returns the finding for a program that does not get its rights, or that another account could replace.
pub(crate) fn report_restriction(program: &Program, readiness: Readiness) -> Option<Finding> {
    let account = program.user.as_deref().unwrap_or("root");
    let (id, effect, restriction) = match readiness {
        Readiness::Replaceable(restriction) => (
            FindingId::ProgramReplaceable,
            format!("another account could replace this program, and gain the rights of {account}"),
            restriction,
        ),
        Readiness::Restricted(restriction) => (
            FindingId::ProgramRestricted,
            format!(
                "naru.service runs this program with its own restrictions, and not with the rights of {account}"
            ),
            restriction,
        ),
        Readiness::Refused(restriction) => (
            FindingId::ProgramRestricted,
            format!(
                "naru.service does not run this program, which must have the rights of {account}"
            ),
            restriction,
        ),
        // A check that cannot run reports that itself.
        Readiness::Ready | Readiness::Unrunnable(_) => return None,
    };
    let cause = format!("{effect}, because {}", restriction.cause);
    let command = Vec::from_iter(restriction.command.iter().map(String::as_str));
    let finding = Finding::new(id, program.path.display(), cause);
    Some(finding.with_command(&restriction.advice, &command))
}
