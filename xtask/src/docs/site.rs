//! `cargo xtask site`: builds the manual as a static site, with mdBook.
//!
//! mdBook needs all pages below one directory, but some are in the repository's root. So the pages
//! that `docs/SUMMARY.md` lists are copied into one flat directory, and their links are adjusted.

use std::process::{Command, ExitCode};

use anyhow::Result;

use crate::{
    files, host,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Builds the pages of docs/SUMMARY.md into target/site, with navigation and search. Open
target/site/index.html in a browser, or copy the directory to a web server.";

/// The table of contents, in `docs/`.
const SUMMARY: &str = "SUMMARY.md";

/// The pages whose file name would not do in the site, by their path in the repository.
const RENAMED_PAGES: [(&str, &str); 4] = [
    // mdBook renders the table of contents under this name.
    ("docs/SUMMARY.md", "toc.html"),
    ("README.md", "index.md"),
    ("SECURITY.md", "vulnerabilities.md"),
    ("tests/formats/README.md", "formats.md"),
];

/// Runs `cargo xtask site`.
pub(crate) fn run() -> Result<ExitCode> {
    setup::ensure_prerequisites(&[Task::Site])?;
    let (root, book) = (
        host::workspace_root(),
        host::target_dir().join("xtask/book"),
    );
    files::remove_dir_all(&book)?;
    let copy_page = |page: &str, name: &str| {
        let text = adjust_links(page, &files::read(&root.join(page))?);
        files::write(&book.join("src").join(name), text)
    };
    copy_page(&format!("docs/{SUMMARY}"), SUMMARY)?;
    for page in list_pages()? {
        copy_page(&page, name_in_site(&page))?;
    }
    for path in files::list_dir(&root.join("docs"))? {
        let dir = match path.extension().and_then(|extension| extension.to_str()) {
            Some("png" | "svg") => book.join("src"),
            Some("css" | "toml") => book.clone(),
            _ => continue,
        };
        files::copy(&path, &dir.join(files::file_name(&path)))?;
    }
    let site = host::target_dir().join("site");
    let mut mdbook = Command::new("mdbook");
    host::run_command(mdbook.arg("build").arg(&book).arg("--dest-dir").arg(&site))?;
    println!("written: {}", site.join("index.html").display());
    Ok(ExitCode::SUCCESS)
}

/// Returns the paths in the repository of the pages that the table of contents lists.
fn list_pages() -> Result<Vec<String>> {
    let summary = format!("docs/{SUMMARY}");
    let text = files::read(&host::workspace_root().join(&summary))?;
    let links = text.split("](").skip(1);
    let links = links.filter_map(|rest| Some(rest.split_once(')')?.0));
    Ok(links.map(|link| resolve_link(&summary, link)).collect())
}

/// Returns the path in the repository to which a relative `link` in `page` leads.
fn resolve_link(page: &str, link: &str) -> String {
    let mut components: Vec<&str> = page.split('/').collect();
    components.pop();
    for component in link.split('/') {
        match component {
            ".." => drop(components.pop()),
            _ => components.push(component),
        }
    }
    components.join("/")
}

/// Returns the name that the file at `path` in the repository has in the site's directory.
fn name_in_site(path: &str) -> &str {
    let renamed = RENAMED_PAGES.iter().find(|(source, _)| *source == path);
    let file_name = path.rsplit('/').next().unwrap_or(path);
    renamed.map_or(file_name, |(_, name)| name)
}

/// Returns the `text` of `page`, with each relative link leading to the file in the site's directory.
fn adjust_links(page: &str, text: &str) -> String {
    let mut parts = text.split("](");
    let mut adjusted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (file, rest) = part.split_at(part.find(['#', ')']).unwrap_or(0));
        adjusted += "](";
        match file.is_empty() || file.contains("://") {
            true => adjusted += file,
            false => adjusted += name_in_site(&resolve_link(page, file)),
        }
        adjusted += rest;
    }
    adjusted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docs::commands::markdown_pages;

    #[test]
    fn table_of_contents_lists_every_page() {
        let listed = list_pages().unwrap();
        for path in markdown_pages() {
            let page = path.strip_prefix(host::workspace_root()).unwrap();
            let is_listed = listed.iter().any(|entry| page.as_os_str() == &**entry);
            assert!(is_listed || page.ends_with(SUMMARY), "{}", page.display());
        }
    }

    #[test]
    fn relative_links_lead_into_the_flat_directory_and_other_links_stay() {
        let unchanged = "[a](#top) [b](https://example.org/README.md) [c](bgp.md#fields)";
        assert_eq!(adjust_links("docs/lab.md", unchanged), unchanged);
        assert_eq!(
            adjust_links("docs/lab.md", "[a](../README.md#top) [b](../CHANGELOG.md)"),
            "[a](index.md#top) [b](CHANGELOG.md)"
        );
        assert_eq!(
            adjust_links("README.md", "[a](docs/k3s.md) [b](tests/formats/README.md)"),
            "[a](k3s.md) [b](formats.md)"
        );
    }
}
