//! Detects import cycles between sibling modules, and imports against the order of a crate's modules. A module in
//! a cycle cannot be understood on its own.

use std::collections::{BTreeMap, BTreeSet};

use super::{SourceFile, strip_comment_and_strings};

/// The path of a module, as segments relative to the crate root.
type ModulePath = Vec<String>;

/// The import graph among sibling modules: maps each module's name to the siblings that it imports.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns one line for each group of sibling modules that form an import cycle.
pub(super) fn find_import_cycles(sources: &[SourceFile]) -> Vec<String> {
    let mut crates: BTreeMap<String, BTreeMap<ModulePath, &SourceFile>> = BTreeMap::new();
    for source in sources {
        if let Some((root, module)) = crate_and_module_of_file(&source.path) {
            crates.entry(root).or_default().insert(module, source);
        }
    }
    let mut cycles = Vec::new();
    for (root, modules) in &crates {
        for (parent, names) in find_cycles_in_crate(modules) {
            let names = names.join(", ");
            cycles.push(format!("{root}{}: {names}", parent.join("/")));
        }
    }
    cycles
}

/// Returns one line for each file below `root` that uses a top-level module which `lib.rs` declares after its own.
pub(super) fn find_upward_imports(sources: &[SourceFile], root: &str) -> Vec<String> {
    let library = sources
        .iter()
        .filter(|source| source.path == format!("{root}lib.rs"));
    let lines = library.flat_map(|source| source.non_test_text().lines());
    let order: Vec<&str> = lines
        .filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'))
        .collect();
    let find_rank = |path: &[String]| {
        order
            .iter()
            .position(|name| path.first().is_some_and(|it| it == name))
    };
    let mut violations = BTreeSet::new();
    for source in sources
        .iter()
        .filter(|source| source.path.starts_with(root))
    {
        if let Some((_, module)) = crate_and_module_of_file(&source.path)
            && let Some(own_rank) = find_rank(&module)
        {
            let paths = referenced_paths(&module, source).into_iter();
            let later = paths.filter(|path| find_rank(path) > Some(own_rank));
            violations.extend(later.map(|path| format!("{} uses {}", source.path, path[0])));
        }
    }
    violations.into_iter().collect()
}

/// Returns the crate's source directory and the module path for a file. Returns `None` for tests
/// and for files outside `src`.
fn crate_and_module_of_file(path: &str) -> Option<(String, ModulePath)> {
    let (package, rest) = path.split_once("/src/")?;
    let mut names: ModulePath = rest
        .strip_suffix(".rs")?
        .split('/')
        .map(Into::into)
        .collect();
    let mut root = format!("{package}/src/");
    if names.len() > 2 && names[0] == "bin" {
        root += &format!("bin/{}/", names[1]);
        names.drain(..2);
    }
    if names.iter().any(|name| name == "tests") {
        return None;
    }
    if names
        .last()
        .is_some_and(|name| ["lib", "main", "mod"].contains(&&**name))
    {
        names.pop();
    }
    Some((root, names))
}

/// Returns the import cycles in one crate, each as the parent module and the names of the children
/// in the cycle.
fn find_cycles_in_crate(
    modules: &BTreeMap<ModulePath, &SourceFile>,
) -> Vec<(ModulePath, Vec<String>)> {
    // Holds one import graph per parent module, covering that module's children.
    let mut imports: BTreeMap<&[String], ImportGraph> = BTreeMap::new();
    for (module, source) in modules {
        for path in referenced_paths(module, source) {
            // The longest prefix that names a module is the imported module. The remaining segments
            // name an item in it.
            let len = (0..=path.len()).rev();
            let len = len
                .into_iter()
                .find(|&len| modules.contains_key(&path[..len]));
            let target = &path[..len.unwrap_or_default()];
            let common = module
                .iter()
                .zip(target)
                .take_while(|(a, b)| a == b)
                .count();
            if let (Some(importer), Some(imported)) = (module.get(common), target.get(common)) {
                let siblings = imports.entry(&module[..common]).or_default();
                let dependencies = siblings.entry(importer.clone()).or_default();
                dependencies.insert(imported.clone());
            }
        }
    }
    let mut groups = BTreeSet::new();
    for (parent, imports) in imports {
        for name in imports.keys() {
            let mut group = transitive_imports(name, &imports);
            group.retain(|other| transitive_imports(other, &imports).contains(name));
            if !group.is_empty() {
                groups.insert((parent.to_vec(), group.into_iter().collect()));
            }
        }
    }
    groups.into_iter().collect()
}

/// Returns the modules that `from` imports directly or transitively.
fn transitive_imports(from: &str, imports: &ImportGraph) -> BTreeSet<String> {
    let (mut reached, mut pending) = (BTreeSet::new(), vec![from]);
    while let Some(name) = pending.pop() {
        let direct = imports.get(name).into_iter().flatten();
        pending.extend(
            direct
                .filter(|imported| reached.insert((*imported).clone()))
                .map(|imported| &**imported),
        );
    }
    reached
}

/// Returns the paths in a file's non-test code that start with `crate`, `self` or `super`, resolved
/// relative to the crate root.
fn referenced_paths(module: &[String], source: &SourceFile) -> Vec<ModulePath> {
    let code: Vec<_> = source
        .non_test_text()
        .lines()
        .map(strip_comment_and_strings)
        .collect();
    let code = code.join("\n");
    let (mut paths, mut path) = (Vec::new(), Vec::new());
    // A stack of the path prefixes of the `use` groups whose braces are still open.
    let mut open_groups: Vec<Vec<&str>> = Vec::new();
    let mut previous = "";
    for token in tokenize(&code) {
        let is_name =
            token.starts_with(|character: char| character.is_alphanumeric() || character == '_');
        let starts_path = ["crate", "self", "super"].contains(&token);
        if token == "{" && previous == "::" && !path.is_empty() {
            open_groups.push(path.clone());
        } else if is_name && (!path.is_empty() && (previous == "::" || !open_groups.is_empty())) {
            path.push(token);
        } else if token != "::" {
            paths.push(std::mem::take(&mut path));
            match token {
                "}" => drop(open_groups.pop()),
                "," => path = open_groups.last().cloned().unwrap_or_default(),
                _ if starts_path => path.push(token),
                _ => {}
            }
        }
        previous = token;
    }
    let absolute = |path: Vec<&str>| {
        let mut base = match path.first() {
            Some(&"crate") => ModulePath::new(),
            _ => module.to_vec(),
        };
        for name in path {
            match name {
                "super" => drop(base.pop()),
                "crate" | "self" => {}
                name => base.push(name.to_owned()),
            }
        }
        base
    };
    paths.retain(|path| !path.is_empty());
    paths.into_iter().map(absolute).collect()
}

/// Splits code into tokens: identifiers, `::`, and single characters for everything else.
fn tokenize(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let name_len = rest
            .find(|character: char| !character.is_alphanumeric() && character != '_')
            .unwrap_or(rest.len());
        let len = match name_len {
            0 if rest.starts_with("::") => 2,
            0 => first.len_utf8(),
            len => len,
        };
        let (token, after) = rest.split_at(len);
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files.iter().map(|(path, text)| SourceFile {
            path: (*path).to_owned(),
            text: (*text).to_owned(),
        });
        find_import_cycles(&sources.collect::<Vec<_>>())
    }

    #[test]
    fn a_module_may_use_only_those_that_are_declared_before_it() {
        let sources = [
            (
                "a/src/lib.rs",
                "mod low;

pub mod high;
",
            ),
            (
                "a/src/high.rs",
                "use crate::low::Item;
",
            ),
            (
                "a/src/low/child.rs",
                "use crate::{high::Item, low::Other};
",
            ),
        ];
        let sources = sources.map(|(path, text)| SourceFile {
            path: path.into(),
            text: text.into(),
        });
        assert_eq!(
            find_upward_imports(&sources, "a/src/"),
            ["a/src/low/child.rs uses high"]
        );
    }

    #[test]
    fn sibling_modules_are_reported_only_if_they_import_each_other() {
        let a = ("tests/lab/src/a.rs", "use crate::b::{self, B};");
        assert_eq!(
            cycles_in(&[a, ("tests/lab/src/b/mod.rs", "use std::fmt;")]),
            [""; 0]
        );
        let by_use = ("tests/lab/src/b/c.rs", "use super::super::{a::A};");
        assert_eq!(
            cycles_in(&[a, ("tests/lab/src/b/mod.rs", "mod c;"), by_use]),
            ["tests/lab/src/: a, b"]
        );
        let by_path = ("tests/lab/src/b.rs", "fn f() { crate::a::g() }");
        assert_eq!(cycles_in(&[a, by_path]), ["tests/lab/src/: a, b"]);
    }

    #[test]
    fn imports_between_a_parent_module_and_its_child_are_not_a_cycle() {
        let files = [
            ("tests/lab/src/a/mod.rs", "mod b; use b::B; use self::b::C;"),
            ("tests/lab/src/a/b.rs", "use super::A;"),
        ];
        assert_eq!(cycles_in(&files), [""; 0]);
    }
}
