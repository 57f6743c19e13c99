//! `--cluster`: runs a command in an agent's pod, and passes on its output and its exit status. So it needs no
//! listener, and works with the agents of every release.

use std::{
    env,
    io::{self, IsTerminal, Read, Write},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
};

use anyhow::Context;
use futures_util::future::poll_fn;
use itertools::Itertools;
use kube::api::{AttachParams, AttachedProcess, TerminalSize};
use lb_install::remote::{
    self, Cluster,
    agents::{self, CONTAINER},
    exec,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use ratatui::crossterm::terminal;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use super::heading;

/// The name under which `kubectl` finds the program as its plugin.
const PLUGIN_NAME: &str = "kubectl-naru";
/// The path by which a workstation starts the program in a pod. It asks the program to end with its standard
/// input, because a container runtime lets a command run on after its client has gone. Earlier releases would
/// reject a flag.
const TETHERED_PROGRAM: &str = "/./naru";
/// The exit status if no agent runs.
pub(super) const EXIT_NO_AGENT: u8 = 3;
/// The key Ctrl-C.
const INTERRUPT: u8 = 3;

/// The error if no agent runs where one is asked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoAgent(pub(super) String);

impl NoAgent {
    pub(super) fn in_cluster(cluster: &Cluster) -> Self {
        let name = &cluster.name;
        Self(format!(
            "no agent runs in the cluster {name}; `naru install` installs them"
        ))
    }
}

/// The global flags that select a cluster and an agent in it.
#[derive(Debug, clap::Args)]
pub(super) struct ClusterArgs {
    /// Ask an agent of a Kubernetes cluster, through its API server. Installed as kubectl-naru, the program
    /// implies this flag
    #[arg(long, global = true, help_heading = heading::CLUSTER, hide_short_help = true)]
    cluster: bool,
    /// With --cluster: the node whose agent is asked [default: all for services, backends, bgp, flows, top and
    /// `status --check`, and otherwise any]
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(help_heading = heading::CLUSTER, hide_short_help = true)]
    node: Option<String>,
    /// The cluster's kubeconfig file [default: $KUBECONFIG, or ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(help_heading = heading::CLUSTER, hide_short_help = true)]
    kubeconfig: Option<PathBuf>,
    /// The context in that file [default: its current one]
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(help_heading = heading::CLUSTER, hide_short_help = true)]
    context: Option<String>,
}

/// What a command acts on, which decides the flags of [`ClusterArgs`] that it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// It reads and prints only files.
    Files,
    /// It acts on this machine. `agent` and `controller` have a `--kubeconfig` of their own.
    ThisMachine { has_kubeconfig: bool },
    /// It changes the installation in a cluster.
    Installation,
    /// Any agent can answer it.
    AnyAgent,
    /// Any agent can answer it, on a terminal.
    AnyAgentOnTerminal,
    /// It judges one node, unless `--group` is added.
    Verdict,
    /// It changes the node of its agent.
    OneNode,
}

impl ClusterArgs {
    /// Returns whether a command with `scope` is to run in an agent's pod, or else why the flags do not suit it.
    pub(super) fn is_remote(&self, scope: Scope, is_plugin: bool) -> Result<bool, &'static str> {
        let names_cluster = self.kubeconfig.is_some() || self.context.is_some();
        let asks_agent = self.cluster || self.node.is_some();
        match scope {
            Scope::Installation if self.node.is_some() => {
                Err("this command concerns all nodes, and takes no --node")
            }
            Scope::Installation => Ok(false),
            Scope::ThisMachine { .. } if is_plugin => {
                Err("this command acts on this machine and not on the cluster; run it as `naru`")
            }
            Scope::ThisMachine {
                has_kubeconfig: true,
            } if !asks_agent && self.context.is_none() => Ok(false),
            Scope::Files | Scope::ThisMachine { .. } if asks_agent || names_cluster => {
                Err("this command asks no agent, so it takes neither --cluster nor its options")
            }
            Scope::Files | Scope::ThisMachine { .. } => Ok(false),
            _ if !self.cluster && !is_plugin && (asks_agent || names_cluster) => {
                Err("--node, --kubeconfig and --context need --cluster")
            }
            _ if !self.cluster && !is_plugin => Ok(false),
            Scope::OneNode if self.node.is_none() => {
                Err("this command changes one node; name it with --node")
            }
            _ => Ok(true),
        }
    }

    /// Returns whether the question is for the whole cluster.
    pub(super) const fn names_no_node(&self) -> bool {
        self.node.is_none()
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Cluster> {
        Cluster::connect(self.kubeconfig.as_deref(), self.context.as_deref()).await
    }

    /// Returns the words with which the user asks an agent of the same cluster.
    pub(super) fn format_invocation(&self) -> String {
        let program = match is_kubectl_plugin() {
            true => "kubectl naru".to_owned(),
            false => format!("{} --cluster", read_program_path().display()),
        };
        let kubeconfig =
            (self.kubeconfig.iter()).map(|file| format!("--kubeconfig {}", file.display()));
        let context = self.context.iter().map(|name| format!("--context {name}"));
        [program]
            .into_iter()
            .chain(kubeconfig)
            .chain(context)
            .join(" ")
    }
}

fn read_program_path() -> PathBuf {
    env::args_os().next().unwrap_or_default().into()
}

pub(super) fn is_kubectl_plugin() -> bool {
    read_program_path().file_name() == Some(Path::new(PLUGIN_NAME).as_os_str())
}

/// Ends the process with its standard input, if a workstation has started it.
pub(super) fn end_with_workstation() {
    if read_program_path().as_os_str() == TETHERED_PROGRAM {
        thread::spawn(|| {
            // Without events to wait for, this takes no input, and returns only at a hang-up.
            let stdin = io::stdin();
            let mut watched = [PollFd::new(stdin.as_fd(), PollFlags::empty())];
            while poll(&mut watched, PollTimeout::NONE) == Err(nix::errno::Errno::EINTR) {}
            std::process::exit(1)
        });
    }
}

/// Returns `arguments` without the flags of [`ClusterArgs`], and with `added` as a further flag.
fn list_forwarded_arguments(arguments: Vec<String>, added: Option<&str>) -> Vec<String> {
    const FLAGS_WITH_VALUE: [&str; 3] = ["--node", "--kubeconfig", "--context"];
    let (mut arguments, mut forwarded) = (arguments.into_iter().peekable(), Vec::new());
    while let Some(argument) = arguments.next_if(|argument| argument != "--") {
        match argument.split_once('=') {
            Some((flag, _)) if FLAGS_WITH_VALUE.contains(&flag) => {}
            None if FLAGS_WITH_VALUE.contains(&&*argument) => drop(arguments.next()),
            None if argument == "--cluster" => {}
            _ => forwarded.push(argument),
        }
    }
    forwarded.extend(added.map(str::to_owned).into_iter().chain(arguments));
    forwarded
}

fn list_own_arguments() -> Vec<String> {
    let arguments = env::args_os().skip(1);
    Vec::from_iter(arguments.map(|argument| argument.to_string_lossy().into_owned()))
}

/// Returns the flags of this process that name the agent's directories. Its environment is not the pods'.
pub(super) fn list_directory_flags() -> Vec<String> {
    select_directory_flags(list_own_arguments())
}

fn select_directory_flags(arguments: Vec<String>) -> Vec<String> {
    const FLAGS: [&str; 3] = ["--state-dir", "--run-dir", "--pin-dir"];
    let (mut arguments, mut selected) = (arguments.into_iter(), Vec::new());
    while let Some(argument) = arguments.next().filter(|argument| argument != "--") {
        match argument.split_once('=') {
            Some((flag, _)) if FLAGS.contains(&flag) => selected.push(argument),
            None if FLAGS.contains(&&*argument) => {
                selected.extend([argument].into_iter().chain(arguments.next()));
            }
            _ => {}
        }
    }
    selected
}

/// Runs this process's command line in the pod of an agent.
pub(super) fn run(args: &ClusterArgs, scope: Scope) -> anyhow::Result<ExitCode> {
    let group = (scope == Scope::Verdict && args.node.is_none()).then_some("--group");
    let arguments = list_forwarded_arguments(list_own_arguments(), group);
    let arguments = arguments.iter().map(String::as_str);
    let command: Vec<&str> = [TETHERED_PROGRAM].into_iter().chain(arguments).collect();
    let has_terminal = scope == Scope::AnyAgentOnTerminal && io::stdout().is_terminal();
    let params = AttachParams::default().container(CONTAINER).stdin(true);
    let params = params.tty(has_terminal).stderr(!has_terminal);
    remote::block_on(async {
        let cluster = args.connect().await?;
        let mut pods = agents::list_running_agents(&cluster.client).await?;
        let nodes = pods.iter().map(agents::read_node_name).join(", ");
        pods.retain(|pod| {
            (args.node.as_deref()).is_none_or(|it| it == agents::read_node_name(pod))
        });
        let mut first_error = None;
        for pod in &pods {
            match exec::start_command(&cluster.client, pod, &command, &params).await {
                Ok(process) if has_terminal => return relay_terminal(process).await,
                Ok(process) => return relay_output(process).await,
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(()), Err)?;
        Err(match (&args.node, nodes.is_empty()) {
            (Some(node), false) => NoAgent(format!("no agent runs on {node}, only on {nodes}")),
            _ => NoAgent::in_cluster(&cluster),
        }
        .into())
    })
}

async fn relay_output(mut process: AttachedProcess) -> anyhow::Result<ExitCode> {
    tokio::try_join!(
        copy_stream(process.stdout(), io::stdout()),
        copy_stream(process.stderr(), io::stderr())
    )?;
    exec::wait_for_exit(process).await.map(ExitCode::from)
}

async fn copy_stream(from: Option<impl AsyncRead + Unpin>, mut to: impl Write) -> io::Result<()> {
    let (Some(mut from), mut buffer) = (from, [0; 4096]) else {
        return Ok(());
    };
    while let len @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..len])?;
        to.flush()?;
    }
    Ok(())
}

/// Connects this terminal to that of `process`.
async fn relay_terminal(mut process: AttachedProcess) -> anyhow::Result<ExitCode> {
    let streams = process.stdin().zip(process.terminal_size());
    let (mut stdin, mut sizes) = streams.context("the pod has no terminal")?;
    let mut resized = signal(SignalKind::window_change())?;
    let (mut terminated, mut hung_up) = (
        signal(SignalKind::terminate())?,
        signal(SignalKind::hangup())?,
    );
    terminal::enable_raw_mode().context("the terminal cannot be used")?;
    let (sender, mut keys) = mpsc::unbounded_channel();
    thread::spawn(move || {
        let mut buffer = [0; 256];
        while let Ok(len @ 1..) = io::stdin().read(&mut buffer)
            && sender.send(buffer[..len].to_vec()).is_ok()
        {}
    });
    let send_sizes = async {
        while let Ok((width, height)) = terminal::size()
            && poll_fn(|context| sizes.poll_ready(context)).await.is_ok()
            && sizes.start_send(TerminalSize { width, height }).is_ok()
        {
            resized.recv().await;
        }
    };
    let send_keys = async {
        loop {
            // The program in the pod must end too, and restores the screen when it does.
            let keys = tokio::select! {
                Some(keys) = keys.recv() => keys,
                _ = terminated.recv() => vec![INTERRUPT],
                _ = hung_up.recv() => vec![INTERRUPT],
            };
            if stdin.write_all(&keys).await.is_err() {
                return;
            }
        }
    };
    let send_input = async {
        tokio::join!(send_sizes, send_keys);
        std::future::pending().await
    };
    let outcome = tokio::select! {
        outcome = relay_output(process) => outcome,
        never = send_input => never,
    };
    terminal::disable_raw_mode().context("the terminal cannot be restored")?;
    outcome
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    fn split(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn the_pod_gets_all_arguments_but_those_that_select_it() {
        let line = "--cluster --context=a drain --node b --kubeconfig c --wait -- --node";
        assert_eq!(
            list_forwarded_arguments(split(line), Some("--group")),
            split("drain --wait --group -- --node")
        );
    }

    #[test]
    fn all_pods_get_the_directories_of_the_command_line() {
        let line = "--cluster --run-dir /a backends -o json --pin-dir=/b -- --state-dir=c";
        assert_eq!(
            select_directory_flags(split(line)),
            split("--run-dir /a --pin-dir=/b")
        );
    }

    #[test]
    fn only_commands_that_ask_an_agent_run_in_a_pod() {
        for (line, as_program, as_plugin) in [
            ("status", Some(false), Some(true)),
            ("--cluster status --check", Some(true), Some(true)),
            ("top --node a", None, Some(true)),
            ("--cluster maintenance on", None, None),
            ("--cluster maintenance on --node a", Some(true), Some(true)),
            ("--cluster drain a", Some(true), Some(true)),
            ("--cluster drain a --local", None, None),
            ("detach", Some(false), None),
            ("--cluster detach", None, None),
            ("agent --kubernetes --kubeconfig a", Some(false), None),
            ("controller --context a", None, None),
            ("pools --manifests a", Some(false), Some(false)),
            ("--cluster owner 10.0.0.1 --nodes a --offline", None, None),
            ("install --context a", Some(false), Some(false)),
            ("uninstall --node a", None, None),
        ] {
            let cli = Cli::try_parse_from(split(&format!("naru {line}"))).unwrap();
            let decide = |is_plugin| {
                cli.cluster
                    .is_remote(cli.command.find_scope(), is_plugin)
                    .ok()
            };
            assert_eq!([false, true].map(decide), [as_program, as_plugin], "{line}");
        }
    }
}
