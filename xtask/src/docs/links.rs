//! Tests that relative links in the documentation point to existing files and headings.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use super::commands::markdown_pages;
use crate::{files, host};

#[test]
fn every_relative_link_in_the_docs_points_to_an_existing_file_and_heading() {
    expect_no_broken_link(markdown_pages(), link_target_exists);
}

#[test]
fn the_debian_package_has_every_file_to_which_its_pages_link() {
    let root = host::workspace_root();
    let script =
        files::read(&root.join("crates/naru/debian/build.sh")).expect("the script is readable");
    let patterns = script
        .split_once("for file in ")
        .expect("the script lists the pages")
        .1;
    let list = format!(
        "realpath {}",
        patterns.split_once(';').expect("the list ends").0
    );
    let mut shell = Command::new("sh");
    let output = shell
        .current_dir(root)
        .args(["-c", &list])
        .output()
        .expect("the shell runs");
    let output = String::from_utf8(output.stdout).expect("the paths are text");
    let packaged = BTreeSet::from_iter(output.lines().map(PathBuf::from));
    assert!(
        packaged.contains(
            &root
                .join("README.md")
                .canonicalize()
                .expect("the README exists")
        )
    );
    let pages = packaged
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "md"));
    expect_no_broken_link(pages.cloned().collect(), |page, link| {
        let file = link.split('#').next().unwrap_or_default();
        let target = page.with_file_name(file).canonicalize();
        file.is_empty() || target.is_ok_and(|target| packaged.contains(&target))
    });
}

fn expect_no_broken_link(pages: Vec<PathBuf>, leads_somewhere: impl Fn(&Path, &str) -> bool) {
    let mut broken = Vec::new();
    for path in pages {
        let text = files::read(&path).expect("the page is readable");
        let links = text.split("](").skip(1);
        for link in links.filter_map(|rest| Some(rest.split_once(')')?.0)) {
            if !link.contains("://") && !leads_somewhere(&path, link) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

fn link_target_exists(page: &Path, link: &str) -> bool {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let file = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    if heading.is_empty() {
        return file.exists();
    }
    let text = files::read(&file).unwrap_or_default();
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|line| heading_anchor(line) == heading)
}

/// Returns the URL fragment that links to a Markdown heading.
fn heading_anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let characters = text
        .chars()
        .filter(|character| character.is_alphanumeric() || " -_".contains(*character));
    characters
        .map(|character| if character == ' ' { '-' } else { character })
        .collect()
}
