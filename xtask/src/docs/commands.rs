//! Tests that the `naru` and `cargo xtask` commands in the documentation and in the help texts are
//! accepted by the real argument parsers.

use std::path::Path;

use clap::{Command, CommandFactory, error::ErrorKind};

use crate::{files, host};

/// The width of a common terminal. The help wraps longer lines, which then cannot be pasted.
const TERMINAL_WIDTH: usize = 80;

/// A command line found in a documentation page.
struct DocumentedCommand {
    words: Vec<String>,
    /// Whether the command must be valid as written: it is in a code block and has no placeholder.
    must_parse_as_written: bool,
}

#[test]
fn every_command_in_the_docs_is_accepted_by_the_cli_parser() {
    let (mut checked, mut errors) = (0, Vec::new());
    for path in markdown_pages() {
        let text = files::read(&path).expect("the page is readable");
        for command in extract_commands(&text) {
            let parsed = run_parser(&command);
            checked += 1;
            if let Err(error) = parsed
                && is_documentation_error(error.kind(), command.must_parse_as_written)
            {
                let error = error.to_string();
                let error = error.lines().next().unwrap_or_default();
                errors.push(format!(
                    "{}: {}: {error}",
                    path.display(),
                    command.words.join(" ")
                ));
            }
        }
    }
    assert!(checked > 100, "only {checked} commands found");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn every_example_in_the_help_can_be_pasted_into_a_shell() {
    let mut examples = Vec::new();
    collect_examples(&naru::cli::Cli::command(), &mut examples);
    collect_examples(&crate::Cli::command(), &mut examples);
    assert!(examples.len() > 20, "only {} found", examples.len());
    for example in examples {
        for line in example.lines() {
            assert!(line.len() <= TERMINAL_WIDTH, "too long: {line}");
        }
        for line in join_continued_lines(&example).lines().map(str::trim) {
            // An explanation without `#` becomes an argument, which the parser rejects.
            let code = line.split('#').next().unwrap_or_default();
            let code = code.split_whitespace().collect::<Vec<_>>().join(" ");
            match parse_command(&code, true) {
                Some(command) => {
                    run_parser(&command).unwrap_or_else(|error| panic!("{line}: {error}"));
                }
                None => assert!(code.is_empty() || code.starts_with("kubectl "), "{line}"),
            }
        }
    }
}

#[test]
fn short_help_of_the_agent_has_about_a_dozen_options() {
    let error = naru::cli::Cli::command().try_get_matches_from(["naru", "agent", "-h"]);
    let help = error.expect_err("-h ends the parsing").to_string();
    let (options, _) = help.split_once("Examples:").expect("the help has examples");
    let options = options.lines().filter(|line| line.starts_with("      --"));
    assert!((10..=14).contains(&options.count()), "{help}");
}

/// Appends the paragraphs of examples in the help of `command` and of its subcommands.
fn collect_examples(command: &Command, examples: &mut Vec<String>) {
    let help = command.get_after_help().map(ToString::to_string);
    for paragraph in help.unwrap_or_default().split("\n\n") {
        let (title, lines) = paragraph.split_once('\n').unwrap_or_default();
        if title.starts_with("Example") {
            examples.push(lines.to_owned());
        }
    }
    for subcommand in command.get_subcommands() {
        collect_examples(subcommand, examples);
    }
}

fn run_parser(command: &DocumentedCommand) -> Result<(), clap::Error> {
    let matches = match command.words[0].as_str() {
        "naru" => naru::cli::Cli::command().try_get_matches_from(&command.words),
        _ => crate::Cli::command().try_get_matches_from(&command.words[1..]),
    };
    matches.map(drop)
}

/// Returns the Markdown files in the workspace root, in `bench/`, `docs/` and `docs/design/`.
pub(super) fn markdown_pages() -> Vec<std::path::PathBuf> {
    let list = |dir: &Path| files::list_dir(dir).expect("the directory is readable");
    let paths = list(host::workspace_root())
        .into_iter()
        .chain(list(&host::workspace_root().join("bench")))
        .chain(list(&host::workspace_root().join("docs")))
        .chain(list(&host::workspace_root().join("docs/design")))
        .chain(list(&host::workspace_root().join("docs/dev")));
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

/// Returns whether a parse error means that the documentation is wrong. An incomplete command may
/// omit arguments, but must not use unknown ones.
fn is_documentation_error(kind: ErrorKind, is_complete: bool) -> bool {
    match kind {
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => true,
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
        _ => is_complete,
    }
}

/// Joins each line that ends in a backslash with the next one, without that line's indentation.
fn join_continued_lines(text: &str) -> String {
    let parts: Vec<&str> = text.split("\\\n").map(str::trim).collect();
    parts.join(" ")
}

/// Returns the commands in a page's code blocks and inline code.
fn extract_commands(page: &str) -> Vec<DocumentedCommand> {
    let mut commands = Vec::new();
    for (index, block) in page.split("```").enumerate() {
        let in_block = index % 2 == 1;
        let block = join_continued_lines(block);
        let snippets: Vec<&str> = match in_block {
            true => block.lines().collect(),
            false => block.split('`').skip(1).step_by(2).collect(),
        };
        commands.extend(
            snippets
                .into_iter()
                .filter_map(|code| parse_command(code, in_block)),
        );
    }
    commands
}

/// Parses a `naru` or `cargo xtask` command, dropping the prompt, a trailing comment, and any pipe,
/// redirection or further command. Returns `None` for other programs.
fn parse_command(code: &str, in_block: bool) -> Option<DocumentedCommand> {
    let mut code = code.trim();
    for prefix in ["# ", "$ ", "sudo "] {
        code = code.strip_prefix(prefix).unwrap_or(code);
    }
    if !["naru ", "cargo xtask "]
        .iter()
        .any(|program| code.starts_with(program))
    {
        return None;
    }
    // In code blocks, an explanation may follow the command after several spaces.
    let terminators = ["   ", "  # ", " | ", " > ", " < ", " && ", " || ", ";"];
    let ends = terminators
        .iter()
        .filter_map(|terminator| code.find(terminator));
    let code = &code[..ends.min().unwrap_or(code.len())];
    let words = code
        .split_whitespace()
        .map(|word| word.trim_matches(['\'', '"']));
    let (placeholders, words): (Vec<&str>, Vec<&str>) =
        words.partition(|word| is_placeholder(word));
    Some(DocumentedCommand {
        words: words.into_iter().map(ToOwned::to_owned).collect(),
        must_parse_as_written: in_block && placeholders.is_empty(),
    })
}

/// Returns whether a word is a placeholder for the reader to fill in, such as `…`, `FILE` or
/// `IP:PORT`.
fn is_placeholder(word: &str) -> bool {
    let last = word.rsplit(['=', '/', ':']).next().unwrap_or_default();
    word == "…" || last.len() > 1 && last.chars().all(|character| character.is_ascii_uppercase())
}
