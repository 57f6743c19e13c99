//! Tables of cases for tests: one on each line, its fields parted by `|`.

/// The fields of each case. What is longer than a line goes on after a `\\` at its end.
pub(crate) fn cases<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    let lines = table.trim().lines();
    lines.map(|line| {
        let fields: Vec<&str> = line.split(" | ").map(str::trim).collect();
        fields
            .try_into()
            .expect("as many fields as there are columns")
    })
}
