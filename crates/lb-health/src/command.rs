//! Runs the program of a command health check.

use std::{collections::BTreeSet, net::SocketAddr};

use lb_linux::program::{Ending, Launcher, Program, Purpose};
use lb_model::{CommandProbe, DesiredState, HealthProbe};

use super::error::{CheckError, truncate_untrusted_text};

/// Lists the programs of all checks, of services and of floating addresses.
pub fn list_programs(desired: &DesiredState) -> BTreeSet<Program> {
    let of_services = desired.services.values();
    let of_services = of_services.filter_map(|service| service.health_check.as_ref());
    let groups = desired.floating_address_groups.iter();
    let checks = of_services.chain(groups.flat_map(|group| &group.health_checks));
    let programs = checks.filter_map(|check| match &check.probe {
        HealthProbe::Command(probe) => Some(describe_program(probe)),
        HealthProbe::Tcp | HealthProbe::Http(_) | HealthProbe::Dns(_) => None,
    });
    programs.collect()
}

fn describe_program(probe: &CommandProbe) -> Program {
    Program {
        path: probe.program.clone(),
        arguments: probe.arguments.clone(),
        user: probe.user.clone(),
        named_in: Some(probe.named_in.clone()),
    }
}

/// Runs the program once for `target`. The check passes if it exits with status 0.
pub(super) async fn run_command(
    probe: &CommandProbe,
    target: SocketAddr,
) -> Result<(), CheckError> {
    let variables = [
        (CommandProbe::ADDRESS_VARIABLE, target.ip().to_string()),
        (CommandProbe::PORT_VARIABLE, target.port().to_string()),
    ];
    let mut program = describe_program(probe);
    for argument in &mut program.arguments {
        for (name, value) in &variables {
            *argument = argument.replace(&format!("$({name})"), value);
        }
    }
    let name = probe.program.display();
    let outcome = Launcher::from_environment()
        .run(program, Purpose::Check, &variables)
        .await
        .map_err(|fault| CheckError::Host(format!("command {name} cannot be run: {fault}")))?;
    match (outcome.ending, &*outcome.output) {
        (Ending::Exit(0), _) => Ok(()),
        (ending, "") => Err(CheckError::Backend(format!("{name} {ending}"))),
        (ending, output) => Err(CheckError::Backend(format!(
            "{name} {ending}: {}",
            truncate_untrusted_text(output)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

    use tokio::time::timeout;

    use super::*;

    async fn run(program: impl AsRef<Path>, arguments: &[&str]) -> Result<(), CheckError> {
        let probe = CommandProbe {
            program: program.as_ref().to_owned(),
            arguments: arguments.iter().map(ToString::to_string).collect(),
            user: None,
            named_in: "/etc/naru/naru.yaml".into(),
        };
        let outcome = run_command(&probe, "[fd00::1]:5432".parse().unwrap());
        timeout(Duration::from_secs(30), outcome).await.unwrap()
    }

    async fn failure_of(arguments: &[&str]) -> String {
        match run("/bin/sh", &[&["-c"], arguments].concat()).await {
            Err(CheckError::Backend(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_command_gets_the_backend_and_its_other_arguments_unchanged() {
        let script = r#"echo "$NARU_BACKEND_ADDRESS $NARU_BACKEND_PORT"; echo "$@" >&2; exit 3"#;
        let backend = "[$(NARU_BACKEND_ADDRESS)]:$(NARU_BACKEND_PORT)";
        assert_eq!(
            failure_of(&[script, "sh", backend, "$(id); $HOME *"]).await,
            "/bin/sh exits with status 3: fd00::1 5432\n[fd00::1]:5432 $(id); $HOME *"
        );
        assert_eq!(
            failure_of(&["kill $$"]).await,
            "/bin/sh ends with signal 15"
        );
    }

    #[tokio::test]
    async fn output_is_bounded() {
        assert_eq!(
            run("/bin/sh", &["-c", "head -c 500000 /dev/zero"]).await,
            Ok(())
        );
        let message = failure_of(&["yes"]).await;
        assert!(
            message.starts_with("/bin/sh was killed after 1 MiB of output: y\ny"),
            "{message}"
        );
        assert!(message.len() < 400, "{message}");
    }

    #[tokio::test]
    async fn a_background_process_that_holds_the_pipe_does_not_delay_the_result() {
        assert_eq!(run("/bin/sh", &["-c", "sleep 60 &"]).await, Ok(()));
    }

    #[tokio::test]
    async fn a_script_without_an_interpreter_is_not_given_to_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("check");
        fs::write(&script, "exit 0\n").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        let outcome = run(&script, &[]).await;
        assert!(matches!(outcome, Err(CheckError::Host(_))), "{outcome:?}");
    }
}
