//! The house rules that no compiler knows, as tests.

mod imports;

use std::path::Path;

use anyhow::Result;

use crate::files;

/// Ways to make a pointer of a number, which in the kernel part is a packet's address.
const CASTS: [&str; 4] = [
    "as *const",
    "as *mut",
    "with_exposed_provenance",
    "from_raw_parts",
];

/// A rule, and the places that break it.
pub(crate) type Verdict = (&'static str, Vec<String>);

/// A source file, with its path from the workspace's root.
struct Source {
    path: String,
    text: String,
}

/// Holds all Rust sources under `root` against the rules.
pub(crate) fn check(root: &Path) -> Result<Vec<Verdict>> {
    let mut sources = Vec::new();
    collect(root, root, &mut sources)?;
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(judge(&sources))
}

fn judge(sources: &[Source]) -> Vec<Verdict> {
    let agent = |path: &str| {
        let crates = [
            "lb-userspace/",
            "crates/lb-model/",
            "crates/lb-source/",
            "crates/lb-node/",
        ];
        crates.iter().any(|it| path.starts_with(it))
            && !path.starts_with("crates/lb-node/src/datapath/")
    };
    let safe = |path: &str| agent(path) && path != "crates/lb-source/src/lease.rs";
    let kernel = |path: &str| {
        (path.starts_with("lb-ebpf/") || path.starts_with("bench/ebpf/"))
            && path != "lb-ebpf/src/packet/view.rs"
    };
    let find = |applies: &dyn Fn(&str) -> bool, breaks: &dyn Fn(&str) -> bool| {
        let chosen = sources.iter().filter(|source| applies(&source.path));
        chosen.flat_map(|source| source.lines(breaks)).collect()
    };
    vec![
        (
            "only crates/lb-node/src/datapath names aya in the agent",
            find(&agent, &|code| {
                ["aya", "aya_log", "aya_obj"]
                    .iter()
                    .any(|n| has_word(code, n))
            }),
        ),
        (
            "only crates/lb-node/src/datapath and crates/lb-source/src/lease.rs are unsafe in the agent",
            find(&safe, &|code| has_word(code, "unsafe")),
        ),
        (
            "only lb-ebpf/src/packet/view.rs makes pointers of packet addresses",
            find(&kernel, &|code| {
                CASTS.iter().any(|cast| code.contains(cast))
            }),
        ),
        (
            "nothing but tests unwraps",
            sources
                .iter()
                .flat_map(|source| source.untested_lines(".unwrap()"))
                .collect(),
        ),
        ("no modules import each other", imports::cycles(sources)),
    ]
}

fn collect(root: &Path, dir: &Path, sources: &mut Vec<Source>) -> Result<()> {
    for path in files::list(dir)? {
        let name = files::name(&path);
        if path.is_dir() {
            // Not ours: what cargo builds, and what tools keep.
            if name != "target" && !name.starts_with('.') {
                collect(root, &path, sources)?;
            }
        } else if name.ends_with(".rs") {
            let text = files::read(&path)?;
            let path = path.strip_prefix(root).unwrap_or(&path);
            let path = path.display().to_string();
            sources.push(Source { path, text });
        }
    }
    Ok(())
}

// === impl Source ===

impl Source {
    fn lines(&self, breaks: &dyn Fn(&str) -> bool) -> Vec<String> {
        let numbered = self.text.lines().enumerate();
        numbered
            .filter(|(_, line)| breaks(&code(line)))
            .map(|(index, line)| format!("{}:{}: {}", self.path, index + 1, line.trim()))
            .collect()
    }

    /// The text down to where the tests begin: those come last in a file.
    fn untested(&self) -> &str {
        let end = self.text.find("#[cfg(test)]").unwrap_or(self.text.len());
        &self.text[..end]
    }

    /// Lines of that with this code.
    fn untested_lines(&self, pattern: &str) -> Vec<String> {
        let is_test = self.path.starts_with("tests/src/")
            || self.path.contains("/tests/")
            || self.path.ends_with("/tests.rs");
        if is_test {
            return Vec::new();
        }
        let tested = Self {
            path: self.path.clone(),
            text: self.untested().into(),
        };
        tested.lines(&|code| code.contains(pattern))
    }
}

/// A line without its comment and without what stands in string literals.
///
/// Good for one line at a time; a literal of several lines counts as code.
fn code(line: &str) -> String {
    let mut code = String::new();
    let mut quoted = false;
    let mut chars = line.chars().peekable();
    while let Some(char) = chars.next() {
        match char {
            '\\' if quoted => {
                chars.next();
            }
            '\'' if !quoted && chars.peek() == Some(&'"') => {
                chars.next();
            }
            '"' => quoted = !quoted,
            '/' if !quoted && chars.peek() == Some(&'/') => break,
            _ if !quoted => code.push(char),
            _ => {}
        }
    }
    code
}

fn has_word(code: &str, word: &str) -> bool {
    code.split(|char: char| !char.is_alphanumeric() && char != '_')
        .any(|found| found == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_is_for_its_files_and_for_code_alone() {
        let unsafe_aya = "use aya::Ebpf;\nunsafe { f() }\n";
        let harmless =
            "#![forbid(unsafe_code)]\n// unsafe aya::\nlet s = \"aya \\\" unsafe\"; //!\n";
        let pointer = "let header = ctx.data() as *const Header;";
        let handed_on = "View::new(ctx.data(), ctx.data_end())";
        let unwraps = "fn f() { g().unwrap() }\n";
        let tests_unwrap = format!("#[cfg(test)]\n{unwraps}");
        let cases: [(&str, &str, &[usize]); 10] = [
            ("crates/lb-node/src/net/arp.rs", unsafe_aya, &[0, 1]),
            ("crates/lb-node/src/datapath/load.rs", unsafe_aya, &[]),
            ("tests/lab/src/main.rs", unsafe_aya, &[]),
            ("lb-userspace/src/main.rs", harmless, &[]),
            ("lb-ebpf/src/packet/parse.rs", pointer, &[2]),
            ("lb-ebpf/src/packet/view.rs", pointer, &[]),
            ("lb-ebpf/src/packet/xdp.rs", handed_on, &[]),
            ("tests/lab/src/net.rs", unwraps, &[3]),
            ("tests/lab/src/net.rs", &tests_unwrap, &[]),
            ("tests/tests/lan.rs", unwraps, &[]),
        ];
        for (path, text, expected) in cases {
            let verdicts = judge(&[Source {
                path: path.into(),
                text: text.into(),
            }]);
            let broken = verdicts.iter().enumerate();
            let broken = broken.filter(|(_, (_, places))| !places.is_empty());
            let broken: Vec<_> = broken.map(|(index, _)| index).collect();
            assert_eq!(broken, expected, "{path}: {text}");
        }
    }
}
