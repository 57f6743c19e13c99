//! Finds the complete configurations in the manual, the READMEs and the package.

use std::{
    fs,
    path::{Path, PathBuf},
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const PACKAGED_EXAMPLE: &str = "crates/naru/debian/naru.yaml";

/// A configuration that should serve clients as it is written.
pub(super) struct Example {
    /// The page and the example's number on it.
    pub(super) name: String,
    /// The text of the page.
    pub(super) page: String,
    /// The configuration file, or one that says the same as the command.
    pub(super) file: String,
    /// The `naru agent` command, if the example has no file.
    pub(super) command: Option<String>,
}

/// Returns all examples. `docs/commands.md` has those of `--help`, from which it is generated.
pub(super) fn list_examples() -> Vec<Example> {
    let root = Path::new(ROOT);
    let mut pages = list_pages(&root.join("docs"));
    pages.extend(["README.md", "README.ko.md", PACKAGED_EXAMPLE].map(|name| root.join(name)));
    pages.sort();
    let mut examples = Vec::new();
    for path in pages {
        let page = fs::read_to_string(&path).unwrap();
        let blocks = match path.ends_with(PACKAGED_EXAMPLE) {
            true => vec![page.clone()],
            false => list_code_blocks(&page),
        };
        let files = blocks
            .iter()
            .filter_map(|block| find_file(block))
            .map(|file| (file.to_owned(), None));
        let commands = blocks.iter().flat_map(|block| list_commands(block));
        let commands = commands.map(|command| (convert_to_file(&command), Some(command)));
        examples.extend(
            (1..)
                .zip(files.chain(commands))
                .map(|(number, (file, command))| Example {
                    name: format!("{} {number}", path.strip_prefix(root).unwrap().display()),
                    page: page.clone(),
                    file,
                    command,
                }),
        );
    }
    examples
}

fn list_pages(dir: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            pages.extend(list_pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

/// Returns the text of each fenced block, without the indentation that it has in a list.
pub(super) fn list_code_blocks(page: &str) -> Vec<String> {
    let remove_fence = |block: &str| {
        let (lines, indentation) = block.rsplit_once('\n').unwrap_or_default();
        let lines = lines.lines().skip(1);
        lines
            .map(|line| format!("{}\n", line.strip_prefix(indentation).unwrap_or(line)))
            .collect()
    };
    page.split("```")
        .skip(1)
        .step_by(2)
        .map(remove_fence)
        .collect()
}

/// Returns the configuration file that the block is, or that it writes.
fn find_file(block: &str) -> Option<&str> {
    let here_document = block
        .split_once("<<'END'\n")
        .and_then(|(_, rest)| rest.split_once("\nEND\n"));
    let file = here_document.map_or(block, |(file, _)| file);
    let starts_list =
        |line: &str| line.starts_with("services:") || line.starts_with("floating_addresses:");
    file.lines().any(starts_list).then_some(file)
}

fn list_commands(block: &str) -> Vec<String> {
    let block = block.replace("\\\n", "");
    let commands = block
        .lines()
        .filter_map(|line| Some(&line[line.find("naru agent --vip")?..]));
    let has_placeholder = |command: &str| command.contains('<');
    commands
        .filter(|command| !has_placeholder(command))
        .map(str::to_owned)
        .collect()
}

fn convert_to_file(command: &str) -> String {
    let words = Vec::from_iter(command.split_whitespace());
    let list_values = |flag| {
        Vec::from_iter(
            words
                .windows(2)
                .filter(|pair| pair[0] == flag)
                .map(|pair| pair[1]),
        )
    };
    format!(
        "services: [{{frontends: {:?}, backends: {:?}}}]",
        list_values("--vip"),
        list_values("--backend")
    )
}
