//! Tests that relative links in the documentation point to existing files and headings.

use std::path::Path;

use super::commands::markdown_pages;
use crate::files;

#[test]
fn every_relative_link_in_the_docs_points_to_an_existing_file_and_heading() {
    let mut broken = Vec::new();
    for path in markdown_pages() {
        let text = files::read(&path).expect("the page is readable");
        let links = text.split("](").skip(1);
        for link in links.filter_map(|rest| Some(rest.split_once(')')?.0)) {
            if !link.contains("://") && !link_target_exists(&path, link) {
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
