//! Checks the project's source rules that the compiler and clippy do not enforce.

mod dependencies;
mod findings;
mod imports;

use std::path::Path;

use anyhow::Result;

pub(crate) use self::findings::list_finding_ids;
use crate::files;

/// Code patterns that turn an integer into a pointer. In the eBPF program, such an integer is a
/// packet address.
const POINTER_CASTS: [&str; 4] = [
    "as *const",
    "as *mut",
    "with_exposed_provenance",
    "from_raw_parts",
];

/// The description of a rule, and the source locations that violate it.
pub(crate) type LintRuleViolations = (&'static str, Vec<String>);

/// A Rust source file, with its path relative to the workspace root.
struct SourceFile {
    path: String,
    text: String,
}

/// Checks all Rust source files and the dependencies under `root`, and returns one result per rule.
pub(crate) fn check_workspace(root: &Path) -> Result<Vec<LintRuleViolations>> {
    let mut sources = Vec::new();
    collect_source_files(root, root, &mut sources)?;
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    let mut rules = check_source_lint_rules(&sources);
    rules.push((
        "a crate may use only those below it",
        dependencies::find_forbidden_dependencies(root)?,
    ));
    let pure = dependencies::PURE_CRATES.iter();
    let with_io = pure.map(|name| dependencies::find_io_dependencies(root, name));
    rules.push((
        "the crates of pure decisions must depend on neither tokio nor aya",
        with_io.collect::<Result<Vec<_>>>()?.concat(),
    ));
    Ok(rules)
}

fn check_source_lint_rules(sources: &[SourceFile]) -> Vec<LintRuleViolations> {
    let is_agent_file = |path: &str| {
        let exceptions = [
            "crates/lb-common/",
            "crates/lb-datapath/",
            "crates/lb-object/",
        ];
        (path.starts_with("lb-userspace/") || path.starts_with("crates/lb-"))
            && !exceptions.iter().any(|prefix| path.starts_with(prefix))
    };
    let forbids_unsafe =
        |path: &str| is_agent_file(path) && path != "crates/lb-source/src/lease.rs";
    let forbids_pointer_casts = |path: &str| {
        (path.starts_with("lb-ebpf/") || path.starts_with("bench/ebpf/"))
            && path != "lb-ebpf/src/packet/view.rs"
    };
    let find_violations = |applies: &dyn Fn(&str) -> bool, violates: &dyn Fn(&str) -> bool| {
        let files = sources.iter().filter(|source| applies(&source.path));
        files
            .flat_map(|source| source.violating_lines(violates))
            .collect()
    };
    vec![
        (
            "only lb-datapath names aya in the agent",
            find_violations(&is_agent_file, &|code| {
                ["aya", "aya_log", "aya_obj"]
                    .iter()
                    .any(|name| has_word(code, name))
            }),
        ),
        (
            "only lb-datapath and crates/lb-source/src/lease.rs are unsafe in the agent",
            find_violations(&forbids_unsafe, &|code| has_word(code, "unsafe")),
        ),
        (
            "only lb-ebpf/src/packet/view.rs makes pointers of packet addresses",
            find_violations(&forbids_pointer_casts, &|code| {
                POINTER_CASTS.iter().any(|cast| code.contains(cast))
            }),
        ),
        (
            "only tests may call unwrap",
            sources
                .iter()
                .flat_map(|source| source.non_test_lines_containing(".unwrap()"))
                .collect(),
        ),
        (
            "sibling modules must not have cyclic imports",
            imports::find_import_cycles(sources),
        ),
        (
            "a test must name each finding",
            findings::find_untested_findings(sources),
        ),
        (
            "a component of the agent may use only those that lib.rs declares before it",
            imports::find_upward_imports(sources, "lb-userspace/src/"),
        ),
    ]
}

fn collect_source_files(root: &Path, dir: &Path, sources: &mut Vec<SourceFile>) -> Result<()> {
    for path in files::list_dir(dir)? {
        let name = files::file_name(&path);
        if path.is_dir() {
            // Skips cargo's build output and the hidden directories of other tools.
            if name != "target" && !name.starts_with('.') {
                collect_source_files(root, &path, sources)?;
            }
        } else if name.ends_with(".rs") {
            let text = files::read(&path)?;
            let path = path.strip_prefix(root).unwrap_or(&path);
            let path = path.display().to_string();
            sources.push(SourceFile { path, text });
        }
    }
    Ok(())
}

// === impl SourceFile ===

impl SourceFile {
    /// Returns `path:number: text` for each line whose code matches `violates`.
    fn violating_lines(&self, violates: &dyn Fn(&str) -> bool) -> Vec<String> {
        let numbered = self.text.lines().enumerate();
        numbered
            .filter(|(_, line)| violates(&strip_comment_and_strings(line)))
            .map(|(index, line)| format!("{}:{}: {}", self.path, index + 1, line.trim()))
            .collect()
    }

    /// Returns the text before the first test-only item with a body. Tests come last in a file by
    /// convention, but a test-only `mod name;` or `use` may stand at the top.
    fn non_test_text(&self) -> &str {
        let starts_tests = |offset: &usize| {
            let item = self.text[*offset..].lines().nth(1);
            !item.is_some_and(|line| line.ends_with(';'))
        };
        let mut attributes = self
            .text
            .match_indices("#[cfg(test)]")
            .map(|(offset, _)| offset);
        let end = attributes.find(starts_tests).unwrap_or(self.text.len());
        &self.text[..end]
    }

    fn is_test_file(&self) -> bool {
        self.path.starts_with("tests/src/")
            || self.path.starts_with("tests/simulation/")
            || self.path.contains("/tests/")
            || self.path.ends_with("/tests.rs")
    }

    /// Returns the text of the file's tests.
    fn test_text(&self) -> &str {
        match self.is_test_file() {
            true => &self.text,
            false => &self.text[self.non_test_text().len()..],
        }
    }

    /// Returns the lines outside tests whose code contains `pattern`.
    fn non_test_lines_containing(&self, pattern: &str) -> Vec<String> {
        if self.is_test_file() {
            return Vec::new();
        }
        let non_test = Self {
            path: self.path.clone(),
            text: self.non_test_text().into(),
        };
        non_test.violating_lines(&|code| code.contains(pattern))
    }
}

/// Returns a line of Rust without its comment and its string literals.
///
/// Looks at one line only, so the later lines of a multi-line literal count as code.
fn strip_comment_and_strings(line: &str) -> String {
    let mut code = String::new();
    let mut in_string = false;
    let mut chars = line.chars().peekable();
    while let Some(char) = chars.next() {
        match char {
            '\\' if in_string => {
                chars.next();
            }
            '\'' if !in_string && chars.peek() == Some(&'"') => {
                chars.next();
            }
            '"' => in_string = !in_string,
            '/' if !in_string && chars.peek() == Some(&'/') => break,
            _ if !in_string => code.push(char),
            _ => {}
        }
    }
    code
}

fn has_word(code: &str, word: &str) -> bool {
    code.split(|char: char| !char.is_alphanumeric() && char != '_')
        .any(|token| token == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_lint_rules_apply_only_to_the_files_in_their_scope_and_ignore_comments_and_strings() {
        let unsafe_aya = "use aya::Ebpf;\nunsafe { f() }\n";
        let harmless =
            "#![forbid(unsafe_code)]\n// unsafe aya::\nlet s = \"aya \\\" unsafe\"; //!\n";
        let pointer = "let header = ctx.data() as *const Header;";
        let no_cast = "View::new(ctx.data(), ctx.data_end())";
        let unwraps = "fn f() { g().unwrap() }\n";
        let tests_unwrap = format!("#[cfg(test)]\n{unwraps}");
        let unwraps_after_test_module = format!("#[cfg(test)]\nmod tests;\n{unwraps}");
        let cases: [(&str, &str, &[usize]); 11] = [
            ("crates/lb-linux/src/net/arp.rs", unsafe_aya, &[0, 1]),
            ("crates/lb-datapath/src/load.rs", unsafe_aya, &[]),
            ("tests/lab/src/main.rs", unsafe_aya, &[]),
            ("lb-userspace/src/main.rs", harmless, &[]),
            ("lb-ebpf/src/packet/parse.rs", pointer, &[2]),
            ("lb-ebpf/src/packet/view.rs", pointer, &[]),
            ("tests/lab/src/net.rs", &unwraps_after_test_module, &[3]),
            ("lb-ebpf/src/packet/xdp.rs", no_cast, &[]),
            ("tests/lab/src/net.rs", unwraps, &[3]),
            ("tests/lab/src/net.rs", &tests_unwrap, &[]),
            ("tests/tests/lan.rs", unwraps, &[]),
        ];
        for (path, text, expected) in cases {
            let results = check_source_lint_rules(&[SourceFile {
                path: path.into(),
                text: text.into(),
            }]);
            let violated = results.iter().enumerate();
            let violated = violated.filter(|(_, (_, violations))| !violations.is_empty());
            let violated: Vec<_> = violated.map(|(index, _)| index).collect();
            assert_eq!(violated, expected, "{path}: {text}");
        }
    }
}
