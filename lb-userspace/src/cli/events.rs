//! `naru events`, once or as they happen.

use std::{path::Path, process::ExitCode, thread, time::Duration};

use lb_api::{Event, Reply, Request, client};
use lb_model::escape_control_characters;
use lb_observe::dashboard::UNEXPECTED_REPLY;

use super::{OutputArgs, OutputFormat, output, query_agent_and_print_reply};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Keep printing new events, also after a restart of the agent. JSON then has one event on each line
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args, run_dir: &Path) -> anyhow::Result<ExitCode> {
    if !args.follow {
        return query_agent_and_print_reply(run_dir, &Request::Events, args.output.output);
    }
    let (mut last_printed, mut is_error_printed) = (None, false);
    let mut reply = Ok(client::send_request(run_dir, &Request::Events)?);
    loop {
        let is_error = reply.is_err();
        match reply {
            Ok(Reply::Events(events)) => {
                let printed = events
                    .iter()
                    .rposition(|event| Some(event) == last_printed.as_ref());
                for event in events
                    .into_iter()
                    .skip(printed.map_or(0, |index| index + 1))
                {
                    print_event(&event, args.output.output)?;
                    last_printed = Some(event);
                }
            }
            Ok(_) => anyhow::bail!(UNEXPECTED_REPLY),
            Err(_) if is_error_printed => {}
            Err(error) => output::print_error(&error),
        }
        is_error_printed = is_error;
        thread::sleep(POLL_INTERVAL);
        reply = client::send_request(run_dir, &Request::Events).map_err(anyhow::Error::new);
    }
}

fn print_event(event: &Event, format: OutputFormat) -> serde_json::Result<()> {
    let Event {
        time,
        kind,
        subject,
        text,
    } = event;
    let line = match format {
        OutputFormat::Json => serde_json::to_string(event)?,
        OutputFormat::Table => format!("{time}  {:9}  {subject}  {text}", kind.name()),
    };
    println!("{}", escape_control_characters(&line));
    Ok(())
}
