//! Detects findings that no test names. Nothing shows that such a finding is ever raised or cleared.

use anyhow::Result;

use super::{SourceFile, has_word};
use crate::{files, host};

/// The table is read as text, because `xtask` must build before the agent does.
const TABLE_PATH: &str = "crates/lb-findings/src/table.rs";

/// Returns one line for each finding that no test names, as `"the-id"` or as `FindingId::TheId`.
pub(super) fn find_untested_findings(sources: &[SourceFile]) -> Vec<String> {
    let of_product = sources.iter().filter(|source| {
        let dirs = ["tests/", "lb-userspace/", "crates/"];
        dirs.iter().any(|dir| source.path.starts_with(dir))
    });
    let lines = of_product.flat_map(|source| source.test_text().lines());
    let lines: Vec<&str> = lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let is_named = |(variant, id): &(&str, &str)| {
        let literal = format!("\"{id}\"");
        lines.iter().any(|line| {
            line.contains(&literal) || line.contains("FindingId::") && has_word(line, variant)
        })
    };
    let table = sources.iter().filter(|source| source.path == TABLE_PATH);
    let untested = table
        .flat_map(|table| parse_rows(&table.text))
        .filter(|row| !is_named(row));
    untested
        .map(|(_, id)| format!("{TABLE_PATH}: {id}"))
        .collect()
}

/// Returns the id of every finding.
pub(crate) fn list_finding_ids() -> Result<Vec<String>> {
    let table = files::read(&host::workspace_root().join(TABLE_PATH))?;
    Ok(parse_rows(&table).map(|(_, id)| id.to_owned()).collect())
}

/// Returns the variant and the id of each row of the table.
fn parse_rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.lines().filter_map(|line| {
        let (variant, rest) = line.trim_start().split_once(" = \"")?;
        Some((variant, rest.split_once('"')?.0))
    })
}

#[cfg(test)]
mod tests {
    use lb_findings::FindingId;

    use super::*;

    #[test]
    fn the_text_of_the_table_gives_every_id() {
        let table = files::read(&host::workspace_root().join(TABLE_PATH)).unwrap();
        let parsed = parse_rows(&table).map(|(variant, id)| (variant.to_owned(), id));
        let declared = FindingId::ALL
            .iter()
            .map(|id| (format!("{id:?}"), id.name()));
        assert_eq!(Vec::from_iter(parsed), Vec::from_iter(declared));
    }

    #[test]
    fn a_finding_counts_as_tested_only_if_the_code_of_a_test_names_it() {
        let (lan_test, module) = ("tests/tests/lan/bgp.rs", "lb-userspace/src/agent/mod.rs");
        for (path, text, is_tested) in [
            (lan_test, "expect(\"link-down\");", true),
            (lan_test, "expect(\"floating-link-down\");", false),
            (lan_test, "// This raises \"link-down\".", false),
            (module, "report(FindingId::LinkDown)", false),
            (
                module,
                "#[cfg(test)]\nmod tests {\nFindingId::LinkDown",
                true,
            ),
            (
                module,
                "#[cfg(test)]\nmod tests {\nFindingId::FloatingLinkDown",
                false,
            ),
            ("xtask/src/tests.rs", "FindingId::LinkDown", false),
        ] {
            let row = "    LinkDown = \"link-down\", Trouble, \"address\",";
            let sources = [(TABLE_PATH, row), (path, text)].map(|(path, text)| SourceFile {
                path: path.into(),
                text: text.into(),
            });
            let untested = find_untested_findings(&sources);
            assert_eq!(untested.is_empty(), is_tested, "{path}: {text}");
        }
    }
}
