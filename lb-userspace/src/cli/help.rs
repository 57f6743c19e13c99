//! Arranges the help: the commands in groups, each with only those global options that it uses.

use std::fmt::Write;

use clap::{CommandFactory, FromArgMatches};

use super::Cli;

const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Run Naru",
        &["install", "uninstall", "agent", "controller", "detach"],
    ),
    (
        "Ask an agent",
        &[
            "status", "top", "services", "backends", "pools", "owner", "bgp", "events", "flows",
            "explain",
        ],
    ),
    ("Prepare for maintenance", &["drain", "maintenance"]),
    (
        "Check and generate files",
        &["check", "convert", "crds", "api-server-manifest"],
    ),
    ("About this program", &["completions", "version"]),
];

/// Returns whether the command `name` uses the global option `id`.
fn uses_global_option(name: &str, id: &str) -> bool {
    let [_, (_, queries), (_, changes), ..] = GROUPS;
    let asks_agent = queries.contains(&name) || changes.contains(&name);
    match id {
        "pin_dir" => matches!(name, "agent" | "detach" | "status"),
        "state_dir" | "run_dir" => asks_agent || matches!(name, "agent" | "detach"),
        "kubeconfig" | "context" => asks_agent || matches!(name, "install" | "uninstall"),
        _ => asks_agent,
    }
}

/// Returns the definition of the command line, with the help as people read it.
pub fn build_command() -> clap::Command {
    let naru = Cli::command();
    let globals = naru.get_arguments().filter(|arg| arg.is_global_set());
    let globals = Vec::from_iter(globals.cloned());
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{}\n{{options}}{{after-help}}",
        format_groups(&naru),
        format_heading(&naru, "Options"),
    );
    naru.help_template(template)
        .mut_args(|arg| {
            let is_global = arg.is_global_set();
            arg.hide(is_global)
        })
        .mut_subcommands(|command| {
            // A command's own copy of a global option takes the place of the hidden one.
            let shown = globals.iter().filter(|global| {
                uses_global_option(command.get_name(), global.get_id().as_str())
                    && (command.get_arguments()).all(|own| own.get_id() != global.get_id())
            });
            let shown = Vec::from_iter(shown.cloned());
            command.args(shown)
        })
}

/// Parses the arguments of this process. Exits after an error or a request for help.
pub fn parse_arguments() -> Cli {
    Cli::from_arg_matches(&build_command().get_matches()).unwrap_or_else(|error| error.exit())
}

fn format_heading(naru: &clap::Command, heading: &str) -> String {
    let style = naru.get_styles().get_header();
    format!("{style}{heading}:{style:#}")
}

fn format_groups(naru: &clap::Command) -> String {
    let (mut text, style) = (String::new(), naru.get_styles().get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    for (heading, names) in GROUPS {
        text += &format_heading(naru, heading);
        for command in names.iter().filter_map(|name| naru.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about());
            let about = about.map(ToString::to_string).unwrap_or_default();
            // Writing to a string cannot fail.
            let _ = write!(text, "\n  {style}{name:width$}{style:#}  {about}");
        }
        text += "\n\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_help(words: &[&str]) -> String {
        let arguments = [&["naru"], words, &["--help"]].concat();
        let error = build_command().try_get_matches_from(arguments);
        error.expect_err("--help ends the parsing").to_string()
    }

    #[test]
    fn the_help_lists_each_visible_command_once_on_one_line() {
        let help = render_help(&[]);
        for command in Cli::command().get_subcommands() {
            let start = format!("  {}  ", command.get_name());
            let about = command.get_about().expect("a summary").to_string();
            let lines = help
                .lines()
                .filter(|line| line.starts_with(&start) && line.ends_with(&about));
            assert_eq!(
                lines.count(),
                usize::from(!command.is_hide_set()),
                "{start}\n{help}"
            );
        }
    }

    #[test]
    fn all_commands_accept_the_directories_and_only_their_users_show_them() {
        let options = ["--state-dir", "--run-dir", "--pin-dir"];
        for (name, shown) in [
            ("agent", [true; 3]),
            ("services", [true, true, false]),
            ("crds", [false; 3]),
        ] {
            let help = render_help(&[name]);
            assert_eq!(
                options.map(|option| help.contains(&format!("{option} <DIR>"))),
                shown,
                "{name}"
            );
            for arguments in [
                ["naru", name, "--pin-dir=/a"],
                ["naru", "--pin-dir=/a", name],
            ] {
                let matches = build_command().get_matches_from(arguments);
                let cli = Cli::from_arg_matches(&matches).expect("a valid command");
                assert_eq!(cli.dirs.pin_dir().to_str(), Some("/a"), "{arguments:?}");
            }
        }
    }
}
