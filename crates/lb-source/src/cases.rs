//! Parses tables of test cases: one case per line, with fields separated by `|`.

/// Splits a table into the fields of each test case. In a string literal, a trailing `\\` continues
/// a long case on the next line.
pub(crate) fn parse_test_case_table<const N: usize>(
    table: &str,
) -> impl Iterator<Item = [&str; N]> {
    let lines = table.trim().lines();
    lines.map(|line| {
        let fields: Vec<&str> = line.split(" | ").map(str::trim).collect();
        fields
            .try_into()
            .expect("as many fields as there are columns")
    })
}
