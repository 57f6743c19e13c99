//! Which modules import each other. Of modules that do, none can be understood by itself.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, code};

/// A module by its names from the crate's root.
type Module = Vec<String>;

/// Whom modules side by side import of each other.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Modules side by side that import each other, a line for each such group.
pub(super) fn cycles(sources: &[Source]) -> Vec<String> {
    let mut crates: BTreeMap<String, BTreeMap<Module, &Source>> = BTreeMap::new();
    for source in sources {
        if let Some((root, module)) = place(&source.path) {
            crates.entry(root).or_default().insert(module, source);
        }
    }
    let mut found = Vec::new();
    for (root, modules) in &crates {
        for (parent, names) in among(modules) {
            let names = names.join(", ");
            found.push(format!("{root}{}: {names}", parent.join("/")));
        }
    }
    found
}

/// The root of a file's crate, and its module there; none for tests.
fn place(path: &str) -> Option<(String, Module)> {
    let (package, rest) = path.split_once("/src/")?;
    let mut names: Module = rest
        .strip_suffix(".rs")?
        .split('/')
        .map(Into::into)
        .collect();
    let mut root = format!("{package}/src/");
    if names.len() > 2 && names[0] == "bin" {
        root += &format!("bin/{}/", names[1]);
        names.drain(..2);
    }
    if names.iter().any(|it| it == "tests") {
        return None;
    }
    if names
        .last()
        .is_some_and(|it| ["lib", "main", "mod"].contains(&&**it))
    {
        names.pop();
    }
    Some((root, names))
}

/// The groups among a crate's modules, each with what it stands below.
fn among(modules: &BTreeMap<Module, &Source>) -> Vec<(Module, Vec<String>)> {
    // By what they stand below: who imports whom of the others there.
    let mut imports: BTreeMap<&[String], Imports> = BTreeMap::new();
    for (module, source) in modules {
        for path in paths(module, source) {
            // The module that a path leads to: the rest names what is in it.
            let len = (0..=path.len()).rev();
            let len = len
                .into_iter()
                .find(|&len| modules.contains_key(&path[..len]));
            let to = &path[..len.unwrap_or_default()];
            let common = module.iter().zip(to).take_while(|(a, b)| a == b).count();
            if let (Some(one), Some(other)) = (module.get(common), to.get(common)) {
                let beside = imports.entry(&module[..common]).or_default();
                let known = beside.entry(one.clone()).or_default();
                known.insert(other.clone());
            }
        }
    }
    let mut groups = BTreeSet::new();
    for (parent, imports) in imports {
        for name in imports.keys() {
            let mut group = reached(name, &imports);
            group.retain(|other| reached(other, &imports).contains(name));
            if !group.is_empty() {
                groups.insert((parent.to_vec(), group.into_iter().collect()));
            }
        }
    }
    groups.into_iter().collect()
}

/// Whom a module imports, and whom those do, and so on.
fn reached(from: &str, imports: &Imports) -> BTreeSet<String> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(name) = next.pop() {
        let new = imports.get(name).into_iter().flatten();
        next.extend(
            new.filter(|it| reached.insert((*it).clone()))
                .map(|it| &**it),
        );
    }
    reached
}

/// What a file names of its crate, from the root.
fn paths(module: &[String], source: &Source) -> Vec<Module> {
    let code: Vec<_> = source.untested().lines().map(code).collect();
    let code = code.join("\n");
    let (mut found, mut path) = (Vec::new(), Vec::new());
    // What the trees of an import begin with that are still open.
    let mut trees: Vec<Vec<&str>> = Vec::new();
    let mut before = "";
    for word in words(&code) {
        let is_name = word.starts_with(|it: char| it.is_alphanumeric() || it == '_');
        let begins = ["crate", "self", "super"].contains(&word);
        if word == "{" && before == "::" && !path.is_empty() {
            trees.push(path.clone());
        } else if is_name && (!path.is_empty() && (before == "::" || !trees.is_empty())) {
            path.push(word);
        } else if word != "::" {
            found.push(std::mem::take(&mut path));
            match word {
                "}" => drop(trees.pop()),
                "," => path = trees.last().cloned().unwrap_or_default(),
                _ if begins => path.push(word),
                _ => {}
            }
        }
        before = word;
    }
    let absolute = |path: Vec<&str>| {
        let mut base = match path.first() {
            Some(&"crate") => Module::new(),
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
    found.retain(|path| !path.is_empty());
    found.into_iter().map(absolute).collect()
}

/// Names, `::`, and all else character by character.
fn words(code: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let name = rest
            .find(|it: char| !it.is_alphanumeric() && it != '_')
            .unwrap_or(rest.len());
        let len = match name {
            0 if rest.starts_with("::") => 2,
            0 => first.len_utf8(),
            len => len,
        };
        let (word, after) = rest.split_at(len);
        words.push(word);
        rest = after.trim_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files.iter().map(|(path, text)| Source {
            path: (*path).to_owned(),
            text: (*text).to_owned(),
        });
        cycles(&sources.collect::<Vec<_>>())
    }

    #[test]
    fn modules_side_by_side_import_each_other_or_not() {
        let a = ("tests/lab/src/a.rs", "use crate::b::{self, B};");
        assert_eq!(
            found(&[a, ("tests/lab/src/b/mod.rs", "use std::fmt;")]),
            [""; 0]
        );
        let by_use = ("tests/lab/src/b/c.rs", "use super::super::{a::A};");
        assert_eq!(
            found(&[a, ("tests/lab/src/b/mod.rs", "mod c;"), by_use]),
            ["tests/lab/src/: a, b"]
        );
        let by_path = ("tests/lab/src/b.rs", "fn f() { crate::a::g() }");
        assert_eq!(found(&[a, by_path]), ["tests/lab/src/: a, b"]);
    }

    #[test]
    fn a_module_and_what_is_in_it_may_know_each_other() {
        let files = [
            ("tests/lab/src/a/mod.rs", "mod b; use b::B; use self::b::C;"),
            ("tests/lab/src/a/b.rs", "use super::A;"),
        ];
        assert_eq!(found(&files), [""; 0]);
    }
}
