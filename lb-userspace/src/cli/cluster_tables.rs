//! `services`, `backends`, `bgp` and `flows` for a whole cluster.

use std::process::ExitCode;

use lb_api::{Backend, Reply, Service, merge_flows, merge_rows};
use lb_install::remote::block_on;
use lb_model::SessionStatus;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    OutputFormat,
    all_agents::{Agents, Answers, ask_each},
    output::{escape_controls_in_strings, print_json},
    remote::ClusterArgs,
    show,
};

/// A BGP session with the node that has it.
#[derive(Serialize)]
struct NodeSession<'a> {
    node: &'a str,
    #[serde(flatten)]
    session: &'a SessionStatus,
}

/// Runs the subcommand `words` on all agents, lets `print` show the answers, and names the nodes that gave none.
fn ask_and_print<T: DeserializeOwned>(
    args: &ClusterArgs,
    words: &[&str],
    print: impl FnOnce(Vec<(String, T)>) -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    let mut answers: Answers<T> = block_on(async {
        let agents = Agents::connect(args).await?;
        ask_each(&agents.list_pods().await?, async |pod| {
            agents.ask(pod, words).await
        })
        .await
    })?;
    print(std::mem::take(&mut answers.values))?;
    answers.warn_of_unanswered();
    Ok(ExitCode::SUCCESS)
}

pub(super) fn print_services(args: &ClusterArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    ask_and_print(args, &["services"], |lists: Vec<(_, Vec<Service>)>| {
        let mut services = merge_rows(lists.iter().flat_map(|(_, services)| services));
        if format == OutputFormat::Table {
            services.iter_mut().for_each(Service::collapse_node_port);
        }
        show::print_reply(&Reply::Services(services), format)
    })
}

/// Prints all backends, or those of the services that `typed` names.
pub(super) fn print_backends(
    args: &ClusterArgs,
    typed: Option<&str>,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let words = Vec::from_iter(["backends", "--"].into_iter().chain(typed));
    ask_and_print(args, &words, |lists: Vec<(_, Vec<Backend>)>| {
        let backends = merge_rows(lists.iter().flat_map(|(_, backends)| backends));
        show::print_reply(&Reply::Backends(backends), format)
    })
}

pub(super) fn print_flows(
    args: &ClusterArgs,
    limit: usize,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    ask_and_print(
        args,
        &["flows", "--limit", &limit.to_string()],
        |listings| show::print_reply(&Reply::Flows(merge_flows(listings, limit)), format),
    )
}

pub(super) fn print_bgp_sessions(
    args: &ClusterArgs,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    ask_and_print(
        args,
        &["bgp"],
        |lists: Vec<(String, Vec<SessionStatus>)>| {
            let lists = match format {
                OutputFormat::Table => escape_controls_in_strings(&lists)?,
                OutputFormat::Json => lists,
            };
            let sessions = lists.iter().flat_map(|(node, sessions)| {
                sessions
                    .iter()
                    .map(move |session| NodeSession { node, session })
            });
            let sessions: Vec<_> = sessions.collect();
            match format {
                OutputFormat::Json => print_json(&serde_json::to_string_pretty(&sessions)?),
                OutputFormat::Table if sessions.is_empty() => {
                    println!("no node that has answered has BGP peers");
                }
                OutputFormat::Table => {
                    show::print_bgp_rows(sessions.iter().map(|row| (Some(row.node), row.session)));
                }
            }
            Ok(())
        },
    )
}
