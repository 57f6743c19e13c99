//! `naru top`: a live terminal view of the traffic of one agent, or of all agents of a cluster.

mod app;
mod cluster;
mod draw;
mod headline;
mod poll;
#[cfg(test)]
mod tests;
mod view_table;
mod views;

use std::{
    env,
    io::{IsTerminal, stdout},
    path::{Path, PathBuf},
    process::{self, ExitCode},
    sync::{
        Arc,
        mpsc::{self, TryRecvError},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::{CommandFactory, error::ErrorKind};
use lb_observe::dashboard::Dashboard;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM},
    iterator::Signals,
};

use self::{
    app::{KeyPressOutcome, TopUiState},
    cluster::ClusterPoller,
    draw::Palette,
    views::View,
};
use super::{Cli, remote::ClusterArgs, table};

/// Time to wait for a key press before checking for new data from the agent.
const KEY_POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval at which an unchanged screen is redrawn, to keep the displayed age of the data current.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Rates are averages over one interval. A narrow terminal shows fewer columns.
NO_COLOR turns colours off. The key ? lists the other keys.

Examples:
  naru top                                 # services, the busiest first
  naru top --view verdicts --interval 5    # packets by verdict, every 5 s
  naru top --once                          # one interval as text, for pipes
  naru top --once --view backends | grep default/web";

/// Arguments of `naru top`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The view to show at startup
    #[arg(long, value_name = "VIEW", default_value = "services")]
    view: View,
    /// Time between updates, over which the rates are averaged
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
    /// Print one interval as plain text and exit
    #[arg(long)]
    pub(super) once: bool,
}

/// The agents whose traffic is shown.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// The agent with this run directory.
    Agent(&'a Path),
    Cluster(&'a ClusterArgs),
}

/// The source of the dashboards of a [`Target`].
enum Poller {
    /// The run directory of an agent, and its latest dashboard.
    Agent(PathBuf, Option<Arc<Dashboard>>),
    Cluster(Box<ClusterPoller>),
}

impl Poller {
    fn connect(target: Target<'_>) -> anyhow::Result<Self> {
        Ok(match target {
            Target::Agent(run_dir) => Self::Agent(run_dir.to_owned(), None),
            Target::Cluster(args) => Self::Cluster(Box::new(ClusterPoller::connect(args)?)),
        })
    }

    /// Takes a sample, whose rates are those since the previous one.
    fn fetch_dashboard(&mut self) -> anyhow::Result<Arc<Dashboard>> {
        match self {
            Self::Agent(run_dir, latest) => Ok(poll::fetch_dashboard(run_dir, latest)?),
            Self::Cluster(poller) => poller.fetch_dashboard(),
        }
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(100)..=Duration::from_hours(1);
    let interval = lb_source::duration::parse_duration_or_seconds(text);
    let interval = interval.filter(|interval| allowed.contains(interval));
    interval.ok_or_else(|| "write a duration from 100ms to 1h, such as 2s".to_owned())
}

/// Runs the interactive view until the user quits, or prints one interval with `--once`.
///
/// # Errors
/// Fails if the first request to the agent fails, or if the terminal cannot be used.
pub(super) fn run(args: &Args, target: Target<'_>) -> anyhow::Result<ExitCode> {
    if args.once {
        print_view_once(args, Poller::connect(target)?)?;
    } else if stdout().is_terminal() {
        run_interactive(args, Poller::connect(target)?)?;
    } else {
        let message = "standard output is not a terminal: use `naru top --once` for text, or `naru \
                    services -o json` for programs";
        let error = Cli::command().error(ErrorKind::MissingRequiredArgument, message);
        error.print().context("standard error")?;
        // Use the same exit status as for any other invalid command line.
        return Ok(ExitCode::from(2));
    }
    Ok(ExitCode::SUCCESS)
}

fn print_view_once(args: &Args, mut poller: Poller) -> anyhow::Result<()> {
    poller.fetch_dashboard()?;
    thread::sleep(args.interval);
    let dashboard = poller.fetch_dashboard()?;
    for (node, reason) in dashboard
        .cluster_nodes
        .iter()
        .flat_map(|nodes| &nodes.unanswered)
    {
        eprintln!("warning: no answer from {node}: {reason}");
    }
    for line in headline::format_header_lines(&dashboard) {
        println!("{line}");
    }
    if let Some((alert, _)) = headline::format_alert_line(&dashboard) {
        println!("{alert}");
    }
    println!();
    let view_table = TopUiState::new(args.view, dashboard, args.interval).table;
    let header: Vec<&str> = view_table
        .columns
        .iter()
        .map(|column| column.name)
        .collect();
    let text_columns = view_table
        .columns
        .iter()
        .filter(|column| !column.is_numeric)
        .count();
    let mut table = table::new_table(&header, text_columns);
    for row in &view_table.rows {
        table.add_row(&row.cells);
    }
    table::print_table(&table);
    Ok(())
}

/// A guard that restores the terminal when dropped. On a panic, ratatui's hook restores it before
/// the message is printed.
struct RestoreTerminalOnDrop;

impl Drop for RestoreTerminalOnDrop {
    fn drop(&mut self) {
        // If this fails, the terminal is gone and there is nowhere to report the error.
        let _ = ratatui::try_restore();
    }
}

fn run_interactive(args: &Args, mut poller: Poller) -> anyhow::Result<()> {
    let first = poller.fetch_dashboard()?;
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP]).context("signals")?;
    thread::spawn(move || {
        if signals.forever().next().is_some() {
            // Exit here instead of in the main loop, because waiting for a key never returns once
            // the terminal is gone.
            drop(RestoreTerminalOnDrop);
            process::exit(0);
        }
    });
    let (vip_sender, vip_receiver) = mpsc::channel();
    let (update_sender, updates) = mpsc::channel();
    let interval = args.interval;
    thread::spawn(move || match poller {
        Poller::Agent(run_dir, latest) => {
            poll::poll_agent(&run_dir, latest, interval, &vip_receiver, &update_sender);
        }
        Poller::Cluster(poller) => poller.poll(interval, &vip_receiver, &update_sender),
    });

    let palette = Palette {
        use_colours: env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
    };
    let _guard = RestoreTerminalOnDrop;
    let mut terminal = ratatui::try_init().context("the terminal cannot be used")?;
    let mut app = TopUiState::new(args.view, first, args.interval);
    let (mut requested_vip, mut drawn_at) = (None, None);
    loop {
        loop {
            match updates.try_recv() {
                Ok(update) => app.apply_update(update),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    anyhow::bail!("the thread that polls the agent has ended")
                }
            }
            drawn_at = None;
        }
        let now = Instant::now();
        if drawn_at.is_none_or(|at| now.saturating_duration_since(at) >= REDRAW_INTERVAL) {
            terminal
                .draw(|frame| draw::draw_screen(frame, &mut app, palette, now))
                .context("the terminal")?;
            drawn_at = Some(now);
        }
        if requested_vip != app.selected_vip() {
            requested_vip = app.selected_vip();
            vip_sender
                .send(requested_vip)
                .context("the thread that polls the agent has ended")?;
        }
        if event::poll(KEY_POLL_TIMEOUT).context("the terminal")? {
            drawn_at = None;
            if let Event::Key(key) = event::read().context("the terminal")?
                && key.kind != KeyEventKind::Release
                && app.handle_key(key) == KeyPressOutcome::Quit
            {
                return Ok(());
            }
        }
    }
}
