//! Dynamic shell completion. The shell runs `naru`, which queries the agent for backend names.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsStr,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use clap_complete::{
    CompletionCandidate, Shell,
    env::{CompleteEnv, Shells},
};
use lb_api::{Reply, Request, client};
use lb_observe::dashboard::format::format_count;

use super::Cli;

/// The environment variable with which the shell scripts request completions.
const COMPLETE_ENV_VAR: &str = "NARU_COMPLETE";
/// Timeout for each request to the agent. It is short because the user is waiting at a prompt.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The value of Bash's `COMP_TYPE` when Bash only lists the candidates and inserts none of them.
const BASH_COMP_TYPE_LIST: &str = "63";

/// Prints completions and exits if a shell has requested them. Otherwise does nothing.
pub fn print_shell_completions_if_requested() {
    CompleteEnv::with_factory(super::build_command)
        .var(COMPLETE_ENV_VAR)
        .complete();
}

/// Prints the script that registers `naru`'s completions with `shell`.
pub(super) fn print_completion_setup_script(shell: Shell) -> anyhow::Result<ExitCode> {
    let (name, out) = (shell.to_string(), &mut io::stdout().lock());
    let shells = Shells::builtins();
    let completer = shells.completer(&name);
    let completer = completer.ok_or_else(|| anyhow::anyhow!("no completions for {name}"))?;
    completer.write_registration(COMPLETE_ENV_VAR, "naru", "naru", "naru", out)?;
    if shell == Shell::Zsh {
        // On the first completion, Zsh runs the file instead of the function that it defines, so
        // call that function.
        let call = r#"if [ "$funcstack[1]" = "_naru" ]; then _clap_dynamic_completer_naru; fi"#;
        writeln!(out, "{call}")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the backend addresses and pod names that start with `prefix`, each with its connection
/// count as help text. Returns nothing if the agent does not reply.
pub(super) fn backend_name_completions(prefix: &OsStr) -> Vec<CompletionCandidate> {
    // Parse a dummy command line to get the run directory from the environment.
    let Ok(cli) = Cli::try_parse_from(["naru", "status"]) else {
        return Vec::new();
    };
    let send =
        |request| client::send_request_with_timeout(REPLY_TIMEOUT, cli.dirs.run_dir(), &request);
    let (Ok(Reply::Backends(backends)), Ok(Reply::Connections(connections))) =
        (send(Request::Backends), send(Request::Connections))
    else {
        return Vec::new();
    };
    let mut names = BTreeMap::new();
    for backend in backends {
        let count = connections
            .get(&backend.address)
            .copied()
            .unwrap_or_default();
        let help = format!(
            "{}, {}",
            format_count(count, "connection"),
            backend.condition
        );
        let namespace = backend.service.split('/').next().unwrap_or_default();
        let pod = backend.name.map(|name| format!("{namespace}/{name}"));
        let pod = pod.map(|pod| lb_model::escape_control_characters(&pod).into_owned());
        names.extend(pod.map(|pod| (pod, help.clone())));
        names.insert(backend.address.to_string(), help);
    }
    let prefix = prefix.to_string_lossy();
    let matching = names
        .into_iter()
        .filter(|(name, _)| name.starts_with(&*prefix));
    // Bash cannot show help text, so append it to the name when Bash only lists the candidates.
    let is_listing = env::var("_CLAP_COMPLETE_COMP_TYPE")
        .is_ok_and(|comp_type| comp_type == BASH_COMP_TYPE_LIST);
    let candidate = |(name, help): (String, String)| match is_listing {
        true => CompletionCandidate::new(format!("{name}  ({help})")),
        false => CompletionCandidate::new(name).help(Some(help.into())),
    };
    matching.map(candidate).collect()
}
