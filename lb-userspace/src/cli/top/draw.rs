//! Renders the screen of `naru top`.

use std::time::Instant;

use ratatui::{
    Frame,
    layout::{Alignment, Constraint, Layout, Rect},
    style::{Color, Modifier, Style},
    text::{Line, Span, Text},
    widgets::{Block, Clear, Paragraph, Row, Table, Wrap},
};

use super::{
    app::TopUiState,
    headline::{format_alert_line, format_header_lines},
    view_table::{Severity, truncate_middle},
    views::View,
};

const KEY_HINTS: &[(&str, &str)] = &[
    ("q", "quit"),
    ("Tab", "view"),
    ("Enter", "backends"),
    ("s", "sort"),
    ("r", "reverse"),
    ("/", "filter"),
    ("p", "pause"),
    ("?", "help"),
];

const HELP: &str = "\
Tab, 1 to 4      services, backends, owners, verdicts
↑ ↓, j k         select a row; PageUp PageDown Home End
Enter            the backends of the selected service
s, r             sort by the next column, or the other way
/                show only rows with a text; Esc: show all
p                pause, and continue
q, Esc, Ctrl-C   quit

FLOWS/S new flows a second   PPS packets, BPS bits
READY   backends that take new flows, of all
SHARE   of the service's new flows in the last interval. A
        backend of several services has one counter for all
FOR     how long the owner has had the address; > or longer
HERE    what the shown nodes do about the address
-       unknown: no interval has passed yet, or the counters
        were reset

A wider terminal shows more columns.";

/// Maps severities to terminal styles.
#[derive(Clone, Copy)]
pub(super) struct Palette {
    /// Whether colours are enabled.
    pub(super) use_colours: bool,
}

impl Palette {
    fn style_for(self, severity: Severity) -> Style {
        match severity {
            Severity::Warning if self.use_colours => Style::new().fg(Color::Yellow),
            Severity::Critical if self.use_colours => Style::new().fg(Color::Red),
            _ => Style::new(),
        }
    }
}

/// Draws the whole screen from the current UI state.
pub(super) fn draw_screen(
    frame: &mut Frame<'_>,
    app: &mut TopUiState,
    palette: Palette,
    now: Instant,
) {
    let areas = Layout::vertical([
        Constraint::Length(4),
        Constraint::Length(1),
        Constraint::Min(2),
        Constraint::Length(2),
        Constraint::Length(1),
    ]);
    let [header, tabs, table, detail, footer] = areas.areas(frame.area());
    frame.render_widget(header_text(app, palette, now, header.width), header);
    frame.render_widget(view_tabs_line(app), tabs);
    app.rows_per_screen = usize::from(table.height.saturating_sub(1));
    draw_table(frame, app, palette, table);
    let selected = app.table.rows.get(app.selected_row_index);
    let detail_text = selected.map_or("", |row| row.detail_text_when_selected.as_str());
    let detail_text = Paragraph::new(detail_text).wrap(Wrap { trim: true });
    frame.render_widget(detail_text.style(Modifier::DIM), detail);
    frame.render_widget(footer_line(app), footer);
    if app.show_help {
        draw_help(frame);
    }
}

fn header_text(app: &TopUiState, palette: Palette, now: Instant, width: u16) -> Text<'static> {
    let truncate = |line: &str| {
        let too_long = line.chars().count() > usize::from(width);
        let visible = line
            .chars()
            .take(usize::from(width) - usize::from(too_long));
        visible.chain(too_long.then_some('…')).collect::<String>()
    };
    let [agent, source, traffic] = format_header_lines(&app.displayed_dashboard);
    let (alert, severity) = match (
        app.stale_data_warning(now),
        format_alert_line(&app.displayed_dashboard),
    ) {
        (Some(warning), _) => (warning, Severity::Critical),
        (None, Some((alert, true))) => (alert, Severity::Critical),
        (None, Some((alert, false))) => (alert, Severity::Warning),
        (None, None) => (String::new(), Severity::Normal),
    };
    let source_severity = match app
        .displayed_dashboard
        .latest_sample
        .status
        .value
        .config_source
        .is_latest_config_applied
    {
        true => Severity::Normal,
        false => Severity::Critical,
    };
    Text::from(vec![
        Line::styled(truncate(&agent), Modifier::BOLD),
        Line::styled(truncate(&source), palette.style_for(source_severity)),
        Line::styled(truncate(&traffic), Modifier::BOLD),
        Line::styled(truncate(&alert), palette.style_for(severity)),
    ])
}

fn view_tabs_line(app: &TopUiState) -> Line<'static> {
    let mut spans = Vec::new();
    for (number, view) in (1..).zip(View::ALL) {
        let style = match view == app.view {
            true => Style::new().add_modifier(Modifier::REVERSED),
            false => Style::new(),
        };
        spans.push(Span::styled(format!(" {number} {} ", view.title()), style));
    }
    if let Some(service) = &app.service_filter {
        spans.push(Span::raw(format!(" of {service}")));
    }
    Line::from(spans)
}

fn draw_table(frame: &mut Frame<'_>, app: &mut TopUiState, palette: Palette, area: Rect) {
    // Scroll so that the selected row stays visible.
    let min_offset = (app.selected_row_index + 1).saturating_sub(app.rows_per_screen.max(1));
    let max_offset = app.table.rows.len().saturating_sub(app.rows_per_screen);
    app.scroll_offset = app
        .scroll_offset
        .clamp(min_offset, app.selected_row_index.max(min_offset))
        .min(max_offset);
    let (view_table, sort) = (&app.table, app.sort_order());
    let columns = view_table.fit_columns_to_width(usize::from(area.width), sort.column);
    let aligned = |index: usize, width: usize, text: String| {
        let is_numeric = view_table
            .columns
            .get(index)
            .is_some_and(|column| column.is_numeric);
        let text = truncate_middle(&text, width);
        Text::from(text).alignment(if is_numeric {
            Alignment::Right
        } else {
            Alignment::Left
        })
    };
    let header = columns.iter().map(|&(index, width)| {
        let name = view_table
            .columns
            .get(index)
            .map_or("", |column| column.name);
        let arrow = match (index == sort.column, sort.descending) {
            (true, true) => "↓",
            (true, false) => "↑",
            (false, _) => "",
        };
        aligned(index, width, format!("{name}{arrow}"))
    });
    let header = Row::new(header).style(Modifier::BOLD);
    let visible_rows = view_table
        .rows
        .iter()
        .enumerate()
        .skip(app.scroll_offset)
        .take(app.rows_per_screen);
    let rows = visible_rows.map(|(row_index, row)| {
        let cells = columns.iter().map(|&(index, width)| {
            let cell = row.cells.get(index).map(ToString::to_string);
            aligned(index, width, cell.unwrap_or_default())
        });
        let style = palette.style_for(row.severity);
        Row::new(cells.collect::<Vec<_>>()).style(match row_index == app.selected_row_index {
            true => style.add_modifier(Modifier::REVERSED),
            false => style,
        })
    });
    let widths = columns.iter().map(|&(_, width)| {
        let width = u16::try_from(width).unwrap_or(u16::MAX);
        Constraint::Length(width)
    });
    let table = Table::new(rows, widths).header(header).column_spacing(1);
    frame.render_widget(table, area);
    if view_table.rows.is_empty() && area.height > 1 {
        let below = Rect::new(area.x, area.y + 1, area.width, 1);
        let placeholder = match (app.view, app.filter_text.is_empty()) {
            (_, false) => "no row has this text; Esc shows all rows",
            (View::Services, true) => "no services",
            (View::Backends, true) => "no backends",
            (View::Owners, true) => "no virtual IPs",
            (View::Verdicts, true) => "no packets yet",
        };
        frame.render_widget(Line::from(placeholder), below);
    }
}

fn footer_line(app: &TopUiState) -> Line<'static> {
    if app.editing_filter {
        return Line::from(format!(
            "/{}█   Enter keeps it, Esc shows all",
            app.filter_text
        ));
    }
    let mut spans = Vec::new();
    if app.paused {
        let style = Style::new().add_modifier(Modifier::REVERSED);
        spans.push(Span::styled("PAUSED", style));
        spans.push(Span::raw("  "));
    }
    if !app.filter_text.is_empty() {
        spans.push(Span::raw(format!("/{}  ", app.filter_text)));
    }
    for (key, action) in KEY_HINTS {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        spans.push(Span::styled(*key, bold));
        spans.push(Span::raw(format!(" {action}  ")));
    }
    let rows = app.table.rows.len();
    spans.push(Span::raw(match rows {
        0 => String::new(),
        _ => format!("{}/{rows}", app.selected_row_index + 1),
    }));
    Line::from(spans)
}

fn draw_help(frame: &mut Frame<'_>) {
    let with_border = |content: usize| u16::try_from(content + 2).unwrap_or(u16::MAX);
    let text_width = HELP.lines().map(|line| line.chars().count()).max();
    let area = frame.area().centered(
        Constraint::Length(with_border(text_width.unwrap_or_default())),
        Constraint::Length(with_border(HELP.lines().count())),
    );
    frame.render_widget(Clear, area);
    let block = Block::bordered().title(" naru top ");
    frame.render_widget(Paragraph::new(HELP).block(block), area);
}
