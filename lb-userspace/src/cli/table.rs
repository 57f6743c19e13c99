//! Text tables in the style of kubectl.

use comfy_table::{CellAlignment, Table, presets};

/// Creates a borderless table with a header row, in the style of kubectl. Columns from index
/// `first_numeric_column` on are right-aligned.
pub(super) fn new_table(header: &[&str], first_numeric_column: usize) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if index >= first_numeric_column {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Prints a table without trailing whitespace.
pub(super) fn print_table(table: &Table) {
    println!("{}", table.trim_fmt());
}
