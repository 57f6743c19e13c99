//! Limits how much YAML aliases may add to a file. The size is computed without expanding them.

use std::{collections::HashMap, ops::AddAssign};

use serde_saphyr::granit_parser::{Event, Parser};

/// Maximum number of values (scalars, lists and mappings) that aliases may add to a file.
pub(super) const MAX_ADDED_VALUES: usize = 1_000_000;
/// Maximum number of bytes of text that aliases may add to a file.
pub(super) const MAX_ADDED_BYTES: usize = 32 << 20;

/// Counts the values and bytes that expanding YAML aliases adds to the documents of one file, so that a
/// small file cannot exhaust memory.
#[derive(Default)]
pub(crate) struct AliasBudget {
    size_added_by_aliases: ExpandedSize,
}

/// The error for a document whose aliases exceed the budget.
pub(super) struct AliasLimitExceeded {
    /// The 1-based line of the alias in its document.
    pub(super) line: u64,
}

/// The size of a YAML node with all aliases expanded.
#[derive(Clone, Copy, Default)]
struct ExpandedSize {
    value_count: usize,
    bytes: usize,
}

impl AliasBudget {
    /// Adds the expanded size of the YAML aliases in `document` to the file's total. Fails, and leaves the
    /// total unchanged, if that would exceed a limit. Counting ends at a syntax error, which the parser
    /// reports afterwards.
    pub(super) fn count_alias_expansion(
        &mut self,
        document: &str,
    ) -> Result<(), AliasLimitExceeded> {
        if !(document.contains('&') && document.contains('*')) {
            return Ok(());
        }
        let mut added = self.size_added_by_aliases;
        let mut size_by_anchor = HashMap::new();
        let mut open_collections: Vec<(usize, ExpandedSize)> = Vec::new();
        for (event, span) in Parser::new_from_str(document).map_while(Result::ok) {
            let (anchor, size) = match event {
                Event::MappingStart { anchor_id, .. } => {
                    open_collections.push((anchor_id, ExpandedSize::EMPTY_MAPPING));
                    continue;
                }
                Event::SequenceStart { anchor_id, .. } => {
                    open_collections.push((anchor_id, ExpandedSize::of_single_value("")));
                    continue;
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                    open_collections.pop().unwrap_or_default()
                }
                Event::Scalar {
                    value, anchor_id, ..
                } => (anchor_id, ExpandedSize::of_single_value(&value)),
                Event::Alias { anchor_id, .. } => {
                    let size = size_by_anchor.get(&anchor_id).copied().unwrap_or_default();
                    added += size;
                    if added.value_count > MAX_ADDED_VALUES || added.bytes > MAX_ADDED_BYTES {
                        let line = span.start.line() as u64;
                        return Err(AliasLimitExceeded { line });
                    }
                    (0, size)
                }
                _ => continue,
            };
            // The parser numbers anchors from 1, and gives other nodes the number 0.
            if anchor != 0 {
                size_by_anchor.insert(anchor, size);
            }
            if let Some((_, parent)) = open_collections.last_mut() {
                *parent += size;
            }
        }
        self.size_added_by_aliases = added;
        Ok(())
    }
}

impl ExpandedSize {
    /// The size counted for an empty YAML mapping. It is several values, because even a small mapping
    /// allocates a whole B-tree node.
    const EMPTY_MAPPING: Self = Self {
        value_count: 5,
        bytes: 0,
    };

    fn of_single_value(text: &str) -> Self {
        let bytes = text.len();
        Self {
            value_count: 1,
            bytes,
        }
    }
}

impl AddAssign for ExpandedSize {
    fn add_assign(&mut self, other: Self) {
        self.value_count += other.value_count;
        self.bytes += other.bytes;
    }
}
