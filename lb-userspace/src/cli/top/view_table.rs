//! The table model of `naru top`: sorting, filtering, and fitting the columns to the terminal
//! width.

use std::{cmp::Ordering, fmt, net::IpAddr};

use lb_observe::dashboard::format::{format_duration, format_with_si_prefix};

/// Width to which text columns may be truncated before optional columns are hidden instead.
const PREFERRED_MIN_TEXT_WIDTH: usize = 19;
/// Minimum width to which a text column is truncated.
const MIN_TEXT_WIDTH: usize = 8;

/// The definition of a table column.
pub(super) struct Column {
    /// The column's heading.
    pub(super) name: &'static str,
    /// Whether the column holds numbers, which are right-aligned.
    pub(super) is_numeric: bool,
    /// The priority with which the column is hidden if the terminal is too narrow. The highest
    /// value is hidden first, and 0 is never hidden.
    pub(super) hide_priority_when_narrow: u8,
}

impl Column {
    /// Creates a left-aligned text column.
    pub(super) const fn text(name: &'static str, hide_priority_when_narrow: u8) -> Self {
        let is_numeric = false;
        Self {
            name,
            is_numeric,
            hide_priority_when_narrow,
        }
    }

    /// Creates a right-aligned numeric column.
    pub(super) const fn numeric(name: &'static str, hide_priority_when_narrow: u8) -> Self {
        let is_numeric = true;
        Self {
            name,
            is_numeric,
            hide_priority_when_narrow,
        }
    }
}

/// The value of a table cell, which determines how it is formatted and sorted.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Cell {
    /// Plain text, sorted alphabetically.
    Text(String),
    /// An IP address, sorted numerically.
    Ip(IpAddr),
    /// An integer, printed in full.
    Count(u64),
    /// A rate per second. `None` if it is unknown.
    Rate(Option<f64>),
    /// A fraction from 0 to 1, printed as a percentage. `None` if the total is zero or unknown.
    Share(Option<f64>),
    /// A count and a total, printed as `2/3`.
    CountOfTotal(usize, usize),
    /// An elapsed time, either exact or a lower bound.
    Elapsed {
        /// The elapsed time in seconds.
        seconds: u64,
        /// Whether the real time may be longer, which is printed as a leading `>`.
        is_lower_bound: bool,
    },
}

/// The severity of a row, which selects its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Severity {
    /// The row shows a normal state that needs no attention.
    #[default]
    Normal,
    /// The row shows an unusual state that deserves attention, such as a draining backend.
    Warning,
    /// The row shows a failure that affects traffic, such as a service without a ready backend.
    Critical,
}

/// One row of a view's table.
pub(super) struct Row {
    /// A unique key that identifies the row across samples.
    pub(super) key: String,
    /// The row's values, one for each column.
    pub(super) cells: Vec<Cell>,
    /// The row's severity, which selects its colour.
    pub(super) severity: Severity,
    /// Additional text, shown below the table while the row is selected.
    pub(super) detail_text_when_selected: String,
}

/// The columns and rows of one view of `naru top`.
pub(super) struct ViewTable {
    /// The column definitions, from left to right.
    pub(super) columns: &'static [Column],
    /// The rows, from top to bottom.
    pub(super) rows: Vec<Row>,
}

impl ViewTable {
    /// Keeps only the rows in which a text or IP cell contains `text`, ignoring case.
    pub(super) fn filter(&mut self, text: &str) {
        let text = text.to_lowercase();
        let matches = |cell: &Cell| match cell {
            Cell::Text(value) => value.to_lowercase().contains(&text),
            Cell::Ip(value) => value.to_string().contains(&text),
            _ => false,
        };
        self.rows.retain(|row| row.cells.iter().any(matches));
    }

    /// Sorts the rows by a column. The sort is stable, so equal rows keep their order.
    pub(super) fn sort(&mut self, column: usize, descending: bool) {
        let compare = |a: &Row, b: &Row| match (a.cells.get(column), b.cells.get(column)) {
            (Some(a), Some(b)) if descending => b.compare(a),
            (Some(a), Some(b)) => a.compare(b),
            _ => Ordering::Equal,
        };
        self.rows.sort_by(compare);
    }

    /// Selects the columns that fit into `width` characters, with one space between them. Returns
    /// the index and width of each. The heading of `sort_column` needs one more character for its
    /// arrow.
    pub(super) fn fit_columns_to_width(
        &self,
        width: usize,
        sort_column: usize,
    ) -> Vec<(usize, usize)> {
        let natural_width = |(index, column): (usize, &Column)| {
            let cells = self.rows.iter().filter_map(|row| row.cells.get(index));
            let widths = cells.map(|cell| cell.to_string().chars().count());
            let heading_width = column.name.len() + usize::from(index == sort_column);
            (index, widths.max().unwrap_or(0).max(heading_width))
        };
        let mut visible: Vec<(usize, usize)> =
            self.columns.iter().enumerate().map(natural_width).collect();
        let hide_rank = |index: usize| {
            self.columns
                .get(index)
                .map_or(0, |column| column.hide_priority_when_narrow)
        };
        let is_text = |index: usize| {
            self.columns
                .get(index)
                .is_some_and(|column| !column.is_numeric)
        };
        let total_width = |visible: &[(usize, usize)], max_text_width: usize| {
            let widths = visible.iter().map(|&(index, width)| match is_text(index) {
                true => width.min(max_text_width),
                false => width,
            });
            widths.sum::<usize>() + visible.len().saturating_sub(1)
        };
        while total_width(&visible, PREFERRED_MIN_TEXT_WIDTH) > width
            && let Some(position) =
                (0..visible.len()).max_by_key(|&position| hide_rank(visible[position].0))
            && hide_rank(visible[position].0) > 0
        {
            visible.remove(position);
        }
        while total_width(&visible, usize::MAX) > width {
            let texts = visible.iter_mut().filter(|(index, _)| is_text(*index));
            match texts.max_by_key(|(_, width)| *width) {
                Some((_, widest)) if *widest > MIN_TEXT_WIDTH => *widest -= 1,
                _ => break,
            }
        }
        visible
    }
}

impl Cell {
    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Ip(a), Self::Ip(b)) => a.cmp(b),
            (Self::Count(a), Self::Count(b)) => a.cmp(b),
            (a, b) => a.sort_value().total_cmp(&b.sort_value()),
        }
    }

    /// Returns the cell's numeric sort key. Unknown values and text sort before all numbers.
    fn sort_value(&self) -> f64 {
        match self {
            Self::Text(_) | Self::Ip(_) | Self::Rate(None) | Self::Share(None) => -1.0,
            Self::Count(value) => *value as f64,
            Self::Rate(Some(value)) | Self::Share(Some(value)) => *value,
            Self::CountOfTotal(count, _) => *count as f64,
            Self::Elapsed { seconds, .. } => *seconds as f64,
        }
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(value) => f.write_str(value),
            Self::Ip(value) => value.fmt(f),
            Self::Count(value) => value.fmt(f),
            Self::Rate(Some(value)) => f.write_str(&format_with_si_prefix(*value)),
            Self::Share(Some(value)) => write!(f, "{:.0}%", 100.0 * value),
            Self::Rate(None) | Self::Share(None) => f.write_str("-"),
            Self::CountOfTotal(count, total) => write!(f, "{count}/{total}"),
            Self::Elapsed {
                seconds,
                is_lower_bound,
            } => {
                let prefix = if *is_lower_bound { ">" } else { "" };
                write!(f, "{prefix}{}", format_duration(*seconds))
            }
        }
    }
}

/// Truncates text to `width` characters with an ellipsis in the middle, because similar names
/// usually differ at the end.
pub(super) fn truncate_middle(text: &str, width: usize) -> String {
    let length = text.chars().count();
    if length <= width || width == 0 {
        return text.chars().take(width).collect();
    }
    let tail = (width - 1) / 2;
    let head = text.chars().take(width - 1 - tail);
    let tail = text.chars().skip(length - tail);
    head.chain(['…']).chain(tail).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    static COLUMNS: [Column; 4] = [
        Column::text("NAME", 0),
        Column::text("MODE", 2),
        Column::numeric("PPS", 0),
        Column::numeric("BPS", 1),
    ];

    fn sample_table() -> ViewTable {
        let row = |name: &str, rate| Row {
            key: name.to_owned(),
            cells: vec![
                Cell::Text(name.to_owned()),
                Cell::Text("local".to_owned()),
                Cell::Rate(rate),
                Cell::Rate(rate),
            ],
            severity: Severity::Normal,
            detail_text_when_selected: String::new(),
        };
        ViewTable {
            columns: &COLUMNS,
            rows: vec![
                row("default/a-service-with-a-name", Some(5.0)),
                row("default/b", None),
                row("default/c", Some(70.0)),
                row("Default/d", Some(5.0)),
            ],
        }
    }

    fn last_chars_of_keys(table: &ViewTable) -> String {
        let last_chars = table.rows.iter().filter_map(|row| row.key.chars().last());
        last_chars.collect()
    }

    #[test]
    fn sorting_by_a_numeric_column_is_stable() {
        let mut table = sample_table();
        table.sort(2, true);
        assert_eq!(last_chars_of_keys(&table), "cedb");
        table.sort(2, false);
        assert_eq!(last_chars_of_keys(&table), "bedc");
    }

    #[test]
    fn row_filter_is_case_insensitive() {
        let mut table = sample_table();
        table.filter("DEFAULT/D");
        assert_eq!(last_chars_of_keys(&table), "d");
    }

    #[test]
    fn narrow_terminal_hides_optional_columns_rather_than_truncating_names_further() {
        let table = sample_table();
        // The natural widths are 29, 5, 4 and 4, plus the spaces between the columns.
        assert_eq!(
            table.fit_columns_to_width(60, 2),
            [(0, 29), (1, 5), (2, 4), (3, 4)]
        );
        assert_eq!(
            table.fit_columns_to_width(40, 2),
            [(0, 24), (1, 5), (2, 4), (3, 4)]
        );
        assert_eq!(table.fit_columns_to_width(33, 2), [(0, 23), (2, 4), (3, 4)]);
        assert_eq!(table.fit_columns_to_width(26, 2), [(0, 21), (2, 4)]);
        assert_eq!(table.fit_columns_to_width(5, 2), [(0, 8), (2, 4)]);
    }

    #[test]
    fn long_text_is_truncated_in_the_middle() {
        assert_eq!(truncate_middle("default/web-0", 13), "default/web-0");
        assert_eq!(truncate_middle("default/web-0", 8), "defa…b-0");
        assert_eq!(truncate_middle("default/web-0", 1), "…");
        assert_eq!(truncate_middle("default/web-0", 0), "");
    }
}
