//! Completions: the shell asks this program, which asks the agent.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsStr,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use clap::{CommandFactory, Parser};
use clap_complete::{
    CompletionCandidate, Shell,
    env::{CompleteEnv, Shells},
};

use super::Cli;
use crate::{
    control::{Reply, Request, client},
    observe::dashboard::format::counted,
};

/// The variable by which the scripts ask.
const ASKED: &str = "NARU_COMPLETE";
/// How long the agent may take to answer each question: somebody waits at a prompt.
const PATIENCE: Duration = Duration::from_millis(500);
/// Bash's word for a mere list of what fits, of which it inserts nothing.
const LISTS: &str = "63";

/// Answers a shell that completes a command line, and ends then; else does nothing.
pub fn complete() {
    CompleteEnv::with_factory(Cli::command)
        .var(ASKED)
        .complete();
}

/// Prints the script by which a shell asks.
pub(super) fn script(shell: Shell) -> anyhow::Result<ExitCode> {
    let (name, out) = (shell.to_string(), &mut io::stdout().lock());
    let shells = Shells::builtins();
    let completer = shells.completer(&name);
    let completer = completer.ok_or_else(|| anyhow::anyhow!("no completions for {name}"))?;
    completer.write_registration(ASKED, "naru", "naru", "naru", out)?;
    if shell == Shell::Zsh {
        // Zsh runs the file once in place of the function that it defines.
        let call = r#"if [ "$funcstack[1]" = "_naru" ]; then _clap_dynamic_completer_naru; fi"#;
        writeln!(out, "{call}")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The backends that begin so, each with its connections; none where no agent answers.
pub(super) fn backends(begun: &OsStr) -> Vec<CompletionCandidate> {
    // Where the agent is, by the environment.
    let Ok(cli) = Cli::try_parse_from(["naru", "status"]) else {
        return Vec::new();
    };
    let ask = |request| client::call_within(PATIENCE, cli.dirs.run_dir(), &request);
    let (Ok(Reply::Backends(backends)), Ok(Reply::Connections(connections))) =
        (ask(Request::Backends), ask(Request::Connections))
    else {
        return Vec::new();
    };
    let mut names = BTreeMap::new();
    for it in backends {
        let count = connections.get(&it.address).copied().unwrap_or_default();
        let help = format!("{}, {}", counted(count, "connection"), it.condition);
        let namespace = it.service.split('/').next().unwrap_or_default();
        let pod = it.name.map(|name| format!("{namespace}/{name}"));
        names.extend(pod.map(|pod| (pod, help.clone())));
        names.insert(it.address.to_string(), help);
    }
    let begun = begun.to_string_lossy();
    let fit = names
        .into_iter()
        .filter(|(name, _)| name.starts_with(&*begun));
    // Bash shows no help but what is in the name.
    let lists = env::var("_CLAP_COMPLETE_COMP_TYPE").is_ok_and(|it| it == LISTS);
    let candidate = |(name, help): (String, String)| match lists {
        true => CompletionCandidate::new(format!("{name}  ({help})")),
        false => CompletionCandidate::new(name).help(Some(help.into())),
    };
    fit.map(candidate).collect()
}
