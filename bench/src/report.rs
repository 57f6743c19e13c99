//! Outputs benchmark results as terminal tables, as JSON, and into the documentation pages.

use std::{fmt::Display, fs, path::Path};

use anyhow::{Context, Result};
use comfy_table::{CellAlignment, Table, presets};
use serde_json::{Map, Value};

use crate::{args::CommonArgs, plot::Chart, rounds::MedianWithInterval};

/// A table row, or part of one: rows with the same table title and case name are merged into one
/// line.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    table_title: String,
    pub(crate) case_name: String,
    /// The table cells, as (column heading, text) pairs.
    cells: Vec<(String, String)>,
    /// The values for the JSON output, by key.
    json_values: Map<String, Value>,
}

/// The results of one benchmark: table rows, charts and checks against performance targets.
#[derive(Default)]
pub(crate) struct Report {
    /// The benchmark's name, which also names the markers around its tables in the documentation
    /// page.
    pub(crate) name: &'static str,
    pub(crate) rows: Vec<Row>,
    /// The rendered charts, as (file name, SVG document) pairs.
    pub(crate) charts: Vec<(String, String)>,
    /// The performance targets, as (description, whether the target was met) pairs.
    pub(crate) performance_targets_met: Vec<(String, bool)>,
}

/// A benchmark, or a part of one that has its own tables in the documentation page.
pub(crate) struct Measurement<'a> {
    /// The name of the resulting [`Report`].
    pub(crate) name: &'static str,
    pub(crate) common: &'a CommonArgs,
    pub(crate) run: Box<dyn FnOnce() -> Result<Report> + 'a>,
}

/// All rows that share a table title, arranged into columns.
struct ResultTable<'a> {
    title: &'a str,
    column_headings: Vec<&'a str>,
    rows: Vec<Vec<&'a str>>,
}

// === impl Measurement ===

impl<'a> Measurement<'a> {
    pub(crate) fn new(
        name: &'static str,
        common: &'a CommonArgs,
        run: impl FnOnce() -> Result<Report> + 'a,
    ) -> Self {
        let run = Box::new(run);
        Self { name, common, run }
    }
}

// === impl Row ===

impl Row {
    pub(crate) fn new(table: impl Into<String>, case: impl Into<String>) -> Self {
        Self {
            table_title: table.into(),
            case_name: case.into(),
            cells: Vec::new(),
            json_values: Map::new(),
        }
    }

    /// Adds a value that appears only in the JSON output.
    #[must_use]
    pub(crate) fn with_json_value(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.json_values.insert(key.to_owned(), value.into());
        self
    }

    /// Adds a cell that appears only in the table.
    #[must_use]
    pub(crate) fn with_cell(mut self, column: impl Into<String>, text: impl Into<String>) -> Self {
        self.cells.push((column.into(), text.into()));
        self
    }

    /// Adds a number both to the table, under `column`, and to the JSON output, under `key`.
    #[must_use]
    pub(crate) fn with_number(self, column: &str, key: &str, value: f64) -> Self {
        self.with_json_value(key, value)
            .with_cell(column, format_number(value))
    }

    /// Adds a ratio with its confidence interval to the table, under `column`, and to the JSON
    /// output, under `key`, `key_low` and `key_high`. Leaves the cell empty without a ratio.
    #[must_use]
    pub(crate) fn with_ratio(
        self,
        column: &str,
        key: &str,
        ratio: Option<MedianWithInterval>,
    ) -> Self {
        let Some(ratio) = ratio else {
            return self.with_cell(column, "");
        };
        self.with_cell(column, ratio.to_string())
            .with_json_value(key, ratio.median)
            .with_json_value(&format!("{key}_low"), ratio.confidence_interval_low)
            .with_json_value(&format!("{key}_high"), ratio.confidence_interval_high)
    }

    /// Adds the cell "`count` of `total`" to the table, and `count` to the JSON output under `key`.
    #[must_use]
    pub(crate) fn with_count_of_total<N>(
        self,
        column: impl Into<String>,
        key: &str,
        count: N,
        total: N,
    ) -> Self
    where
        N: Copy + Display + Into<Value>,
    {
        self.with_json_value(key, count)
            .with_cell(column, format!("{count} of {total}"))
    }

    /// Adds the median, 99th percentile and maximum of `times`, which are in milliseconds. Column
    /// headings and JSON keys start with `prefix`.
    #[must_use]
    pub(crate) fn with_time_percentiles_ms(mut self, prefix: &str, times: &[f64]) -> Self {
        for (name, fraction) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
            let value = crate::rounds::quantile(times, fraction);
            let (column, name) = match prefix {
                "" => (format!("{name}, ms"), format!("{name}_ms")),
                prefix => (
                    format!("{prefix} {name}, ms"),
                    format!("{prefix}_{name}_ms"),
                ),
            };
            self = self
                .with_json_value(&name, value)
                .with_cell(column, format!("{value:.2}"));
        }
        self
    }

    pub(crate) fn json_number(&self, key: &str) -> Option<f64> {
        self.json_values.get(key)?.as_f64()
    }

    /// Formats the row as a single line, for progress output while other cases are still running.
    pub(crate) fn format_line(&self) -> String {
        let cells = self.cells.iter();
        let cells = cells.map(|(column, text)| format!("{column} {text}"));
        format!(
            "{}: {}",
            self.case_name,
            cells.collect::<Vec<_>>().join("; ")
        )
    }
}

// === impl Report ===

impl Report {
    /// Prints the tables and target checks, and writes the charts and the documentation page if the
    /// arguments request it. Returns whether all targets were met.
    pub(crate) fn print_and_save_results(&self, common: &CommonArgs) -> Result<bool> {
        let result_tables = self.group_into_tables();
        for result_table in &result_tables {
            println!(
                "\n{}\n{}",
                result_table.title,
                result_table.to_terminal_table()
            );
        }
        for (description, met) in &self.performance_targets_met {
            println!("{}: {description}", if *met { "met" } else { "MISSED" });
        }
        if let Some(dir) = &common.plot {
            fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
            for (name, svg) in &self.charts {
                write_output_file(&dir.join(name), svg)?;
            }
        }
        // A part from which `--only` selected nothing keeps its tables.
        if common.write && !self.rows.is_empty() {
            self.update_docs_page(&result_tables, common)?;
        }
        Ok(self.performance_targets_met.iter().all(|(_, met)| *met))
    }

    /// Replaces the benchmark's tables and charts on its page. The page keeps only those that the manual relies on.
    fn update_docs_page(&self, tables: &[ResultTable<'_>], common: &CommonArgs) -> Result<()> {
        let (path, page) = read_docs_page(self.name, common)?;
        let tables: String = tables.iter().map(ResultTable::to_markdown).collect();
        let text = format!(
            "{tables}By `{}` with Naru {}, {}.\n",
            reproduction_command(),
            env!("CARGO_PKG_VERSION"),
            describe_machine()
        );
        let Some(page) = replace_between_markers(&page, self.name, &text) else {
            println!(
                "not written: {} keeps no tables of `{}`",
                path.display(),
                self.name
            );
            return Ok(());
        };
        let charts = self.charts.iter();
        for (name, svg) in charts.filter(|(name, _)| page.contains(name.as_str())) {
            write_output_file(&common.docs.join(name), svg)?;
        }
        write_output_file(&path, &page)
    }

    /// Returns one JSON object for each row that has JSON values.
    pub(crate) fn json_rows(&self) -> impl Iterator<Item = Value> {
        self.rows
            .iter()
            .filter(|row| !row.json_values.is_empty())
            .map(|row| {
                let mut object = Map::new();
                object.insert("bench".to_owned(), self.name.into());
                object.insert("table".to_owned(), row.table_title.clone().into());
                object.insert("case".to_owned(), row.case_name.clone().into());
                object.extend(row.json_values.clone());
                object.into()
            })
    }

    /// Records whether `ratio`, which is described by `subject`, is at most `limit`.
    pub(crate) fn check_at_most(&mut self, subject: &str, ratio: MedianWithInterval, limit: f64) {
        let description = format!("{subject}: {ratio}, target at most {limit}");
        self.performance_targets_met
            .push((description, ratio.median <= limit));
    }

    /// Records whether `ratio`, which is described by `subject`, is at least `limit`.
    pub(crate) fn check_at_least(&mut self, subject: &str, ratio: MedianWithInterval, limit: f64) {
        let description = format!("{subject}: {ratio}, target at least {limit}");
        self.performance_targets_met
            .push((description, ratio.median >= limit));
    }

    /// Renders `chart` and adds it to the report under the file name `name`, unless it has no bars.
    pub(crate) fn add_chart(&mut self, name: &str, chart: &Chart<'_>) -> Result<()> {
        if !chart.bars.is_empty() {
            self.charts.push((name.to_owned(), chart.render_svg()?));
        }
        Ok(())
    }

    fn group_into_tables(&self) -> Vec<ResultTable<'_>> {
        let titles = distinct_in_order(self.rows.iter().map(|row| row.table_title.as_str()));
        let build_table = |title| {
            let rows = || self.rows.iter().filter(move |row| row.table_title == title);
            let columns = distinct_in_order(
                rows().flat_map(|row| row.cells.iter().map(|cell| cell.0.as_str())),
            );
            let cases = distinct_in_order(rows().map(|row| row.case_name.as_str()));
            let line = |case| {
                let cells = columns.iter().map(|column| {
                    let mut cells = rows()
                        .filter(|row| row.case_name == case)
                        .flat_map(|row| &row.cells);
                    let cell = cells.find(|cell| cell.0 == *column);
                    cell.map_or("", |cell| cell.1.as_str())
                });
                std::iter::once(case).chain(cells).collect()
            };
            ResultTable {
                title,
                rows: cases.into_iter().map(line).collect(),
                column_headings: std::iter::once("case")
                    .chain(columns.iter().copied())
                    .collect(),
            }
        };
        titles.into_iter().map(build_table).collect()
    }
}

// === impl ResultTable ===

impl ResultTable<'_> {
    fn to_terminal_table(&self) -> Table {
        let mut table = Table::new();
        table
            .load_style(presets::NOTHING)
            .set_header(
                self.column_headings
                    .iter()
                    .map(|heading| heading.to_uppercase()),
            )
            .add_rows(&self.rows);
        for (index, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            if index > 0 {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table
    }

    fn to_markdown(&self) -> String {
        let line = |cells: &[&str]| format!("| {} |\n", cells.join(" | "));
        let lines: String = self.rows.iter().map(|cells| line(cells)).collect();
        let rule = "--:|".repeat(self.column_headings.len() - 1);
        format!(
            "### {}\n\n{}|---|{rule}\n{lines}\n",
            self.title,
            line(&self.column_headings)
        )
    }
}

/// Returns the distinct strings in order of first appearance.
fn distinct_in_order<'a>(items: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

/// Formats a number: no decimals for integers and from 100 up, one decimal from 10 up, otherwise
/// two.
fn format_number(value: f64) -> String {
    match value.abs() {
        _ if value.fract() == 0.0 => format!("{value:.0}"),
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Returns the path and contents of a benchmark's documentation page.
pub(crate) fn read_docs_page(
    name: &str,
    common: &CommonArgs,
) -> Result<(std::path::PathBuf, String)> {
    let file = match name {
        "takeover" | "failover" | "busy" | "routed" | "gossip" => "../bench/failover.md",
        _ => "../bench/measurements.md",
    };
    let path = common.docs.join(file);
    let page = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok((path, page))
}

/// Returns `page` with `text` in place of everything between `<!-- name -->` and `<!-- /name -->`.
fn replace_between_markers(page: &str, name: &str, text: &str) -> Option<String> {
    let (begin, end) = (format!("<!-- {name} -->"), format!("<!-- /{name} -->"));
    let (head, rest) = page.split_once(&begin)?;
    let (_, tail) = rest.split_once(&end)?;
    Some(format!("{head}{begin}\n{text}{end}{tail}"))
}

/// Returns the `cargo xtask bench` command line that reproduces this run, without the options that
/// name paths of this machine.
fn reproduction_command() -> String {
    const PATH_OPTIONS: [&str; 5] = [
        "--baseline",
        "--control-plane",
        "--docs",
        "--image",
        "--naru",
    ];
    let mut words = vec!["cargo xtask bench".to_owned()];
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.split_once('=') {
            Some((option, _)) if PATH_OPTIONS.contains(&option) => {}
            None if PATH_OPTIONS.contains(&&*argument) => drop(arguments.next()),
            _ => words.push(argument),
        }
    }
    words.join(" ")
}

/// Describes the machine that runs the benchmark: core count, CPU model and kernel version.
fn describe_machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let kernel = read("/proc/sys/kernel/osrelease");
    // Drop the vendor's version suffix, which is of no use to readers.
    let kernel = kernel.split('-').next().unwrap_or_default().trim();
    let processors = read("/proc/cpuinfo");
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(String::new(), |(_, model)| format!(" ({})", model.trim()));
    format!("on {cores} cores{model}, Linux {kernel}")
}

pub(crate) fn write_output_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| path.display().to_string())?;
    println!("written: {}", path.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sample_report() -> Report {
        let row = |case: &str, flows: &str| {
            Row::new("ns", case)
                .with_cell(flows, "100")
                .with_json_value("ns", 100)
        };
        Report {
            name: "forward",
            rows: vec![row("xdp_tx", "1"), row("xdp_tx", "1k"), row("naru", "1k")],
            ..Report::default()
        }
    }

    #[test]
    fn rows_with_the_same_case_name_merge_into_one_table_line() {
        let report = sample_report();
        let expected = "### ns\n\n| case | 1 | 1k |\n|---|--:|--:|\n\
                        | xdp_tx | 100 | 100 |\n| naru |  | 100 |\n\n";
        let [result_table] = &report.group_into_tables()[..] else {
            panic!("one table")
        };
        assert_eq!(result_table.to_markdown(), expected);
        assert!(
            result_table
                .to_terminal_table()
                .to_string()
                .starts_with("CASE")
        );
        let json: Vec<Value> = report.json_rows().collect();
        assert_eq!((json.len(), &json[2]["case"]), (3, &"naru".into()));
    }

    #[test]
    fn updating_a_docs_page_replaces_only_the_text_between_its_html_comment_markers() {
        let page = "a\n<!-- x -->\nold\n<!-- /x -->\nz\n";
        let new = replace_between_markers(page, "x", "new\n").unwrap();
        assert_eq!(new, "a\n<!-- x -->\nnew\n<!-- /x -->\nz\n");
        assert_eq!(replace_between_markers(&new, "x", "new\n").unwrap(), new);
        assert_eq!(replace_between_markers("<!-- x -->\n", "x", "new\n"), None);
    }

    #[test]
    fn larger_numbers_are_formatted_with_fewer_decimals() {
        let formatted = [3.0, 0.256, 12.34, 1234.5].map(format_number);
        assert_eq!(formatted, ["3", "0.26", "12.3", "1234"]);
    }
}
