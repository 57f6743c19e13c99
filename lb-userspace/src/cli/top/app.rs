//! The UI state of `naru top`, and the key handling that changes it.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use lb_api::ElectionReport;
use lb_observe::dashboard::Dashboard;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::{poll::PollUpdate, view_table::ViewTable, views::View};

/// The sort column and direction of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SortOrder {
    /// The index of the column to sort by.
    pub(super) column: usize,
    /// Whether the largest value comes first.
    pub(super) descending: bool,
}

/// The UI state of `naru top`.
pub(super) struct TopUiState {
    /// The currently selected view.
    pub(super) view: View,
    /// The service to which the backends view is restricted, if any.
    pub(super) service_filter: Option<String>,
    /// The text that a row must contain to be shown.
    pub(super) filter_text: String,
    /// Whether key presses edit the filter text.
    pub(super) editing_filter: bool,
    /// Whether the display is paused, so that new samples are not shown.
    pub(super) paused: bool,
    /// Whether the help overlay is shown.
    pub(super) show_help: bool,
    /// The data on the screen. While paused, it is older than the latest sample.
    pub(super) displayed_dashboard: Arc<Dashboard>,
    /// The current view's table, filtered and sorted.
    pub(super) table: ViewTable,
    /// The index of the selected row.
    pub(super) selected_row_index: usize,
    /// The index of the first visible row.
    pub(super) scroll_offset: usize,
    /// Number of rows that fit on the screen.
    pub(super) rows_per_screen: usize,
    /// The error of the last request to the agent, if it failed.
    last_error: Option<String>,
    latest_dashboard: Arc<Dashboard>,
    election_report: Option<ElectionReport>,
    sample_interval: Duration,
    sort_order_by_view: [SortOrder; 4],
    /// The key of the selected row in each view. `None` until the user selects a row.
    selected_row_key_by_view: [Option<String>; 4],
}

/// Indicates whether the UI keeps running after a key press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyPressOutcome {
    /// `naru top` keeps running after the key press.
    Continue,
    /// Exit `naru top`.
    Quit,
}

impl TopUiState {
    /// Creates the UI state from the first sample. `interval` is the expected time between samples.
    pub(super) fn new(view: View, first: Arc<Dashboard>, interval: Duration) -> Self {
        let mut app = Self {
            view,
            service_filter: None,
            filter_text: String::new(),
            editing_filter: false,
            paused: false,
            show_help: false,
            table: view.build_table(&first, None, None),
            displayed_dashboard: Arc::clone(&first),
            selected_row_index: 0,
            scroll_offset: 0,
            rows_per_screen: 1,
            last_error: None,
            latest_dashboard: first,
            election_report: None,
            sample_interval: interval,
            sort_order_by_view: View::ALL
                .map(|view| SortOrder::default_for_column(view, view.default_sort_column())),
            selected_row_key_by_view: [const { None }; 4],
        };
        app.rebuild_table();
        app
    }

    /// Applies an update from the polling thread and rebuilds the table.
    pub(super) fn apply_update(&mut self, update: PollUpdate) {
        match update {
            PollUpdate::Sample(dashboard) => {
                self.last_error = None;
                self.latest_dashboard = dashboard;
                if !self.paused {
                    self.displayed_dashboard = Arc::clone(&self.latest_dashboard);
                }
            }
            PollUpdate::Election(report) => self.election_report = Some(report),
            PollUpdate::Failed(reason) => self.last_error = Some(reason),
        }
        self.rebuild_table();
    }

    /// Returns a warning with the age of the data if the agent has failed to reply or its reply is
    /// overdue.
    pub(super) fn stale_data_warning(&self, now: Instant) -> Option<String> {
        let age =
            now.saturating_duration_since(self.latest_dashboard.latest_sample.status.received_at);
        let reason = match &self.last_error {
            Some(reason) => reason,
            None if age > 3 * self.sample_interval + Duration::from_secs(1) => "no reply yet",
            None => return None,
        };
        Some(format!(
            "NO ANSWER, data of {}s ago: {reason}",
            age.as_secs()
        ))
    }

    /// Returns the VIP that is selected in the table of VIP owners, so that its election details
    /// can be fetched.
    pub(super) fn selected_vip(&self) -> Option<IpAddr> {
        let row = self.table.rows.get(self.selected_row_index);
        row.filter(|_| self.view == View::Owners)?.key.parse().ok()
    }

    /// Returns the sort order of the current view.
    pub(super) fn sort_order(&self) -> SortOrder {
        self.sort_order_by_view[self.view as usize]
    }

    /// Handles a key press, and returns whether to continue or quit.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> KeyPressOutcome {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => KeyPressOutcome::Quit,
                _ => KeyPressOutcome::Continue,
            };
        }
        if self.show_help {
            self.show_help = false;
        } else if self.editing_filter {
            self.handle_filter_key(key.code);
        } else {
            return self.handle_command_key(key.code);
        }
        KeyPressOutcome::Continue
    }

    fn handle_filter_key(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char(letter) => self.filter_text.push(letter),
            KeyCode::Backspace => {
                self.filter_text.pop();
            }
            KeyCode::Enter => self.editing_filter = false,
            KeyCode::Esc => {
                self.editing_filter = false;
                self.filter_text.clear();
            }
            KeyCode::Up | KeyCode::Down => {
                self.editing_filter = false;
                self.handle_command_key(key);
            }
            _ => {}
        }
        self.rebuild_table();
    }

    fn handle_command_key(&mut self, key: KeyCode) -> KeyPressOutcome {
        let last = self.table.rows.len().saturating_sub(1);
        let page = self.rows_per_screen.max(1);
        match key {
            KeyCode::Char('q') => return KeyPressOutcome::Quit,
            // Esc goes back one level: it clears the filter, then leaves the service, then quits.
            KeyCode::Esc if !self.filter_text.is_empty() => self.filter_text.clear(),
            KeyCode::Esc if self.service_filter.is_some() => self.switch_view(View::Services),
            KeyCode::Esc => return KeyPressOutcome::Quit,
            KeyCode::Tab => self.cycle_view(1),
            KeyCode::BackTab => self.cycle_view(View::ALL.len() - 1),
            KeyCode::Char(digit @ '1'..='4') => {
                self.switch_view(View::ALL[digit as usize - '1' as usize]);
            }
            KeyCode::Up | KeyCode::Char('k') => {
                self.select_row(self.selected_row_index.saturating_sub(1));
            }
            KeyCode::Down | KeyCode::Char('j') => {
                self.select_row(last.min(self.selected_row_index + 1));
            }
            KeyCode::PageUp => self.select_row(self.selected_row_index.saturating_sub(page)),
            KeyCode::PageDown => self.select_row(last.min(self.selected_row_index + page)),
            KeyCode::Home => self.select_row(0),
            KeyCode::End => self.select_row(last),
            KeyCode::Enter => self.show_backends_of_selected_service(),
            KeyCode::Char('s') => {
                let column = (self.sort_order().column + 1) % self.view.columns().len();
                self.sort_order_by_view[self.view as usize] =
                    SortOrder::default_for_column(self.view, column);
            }
            KeyCode::Char('r') => {
                let sort = &mut self.sort_order_by_view[self.view as usize];
                sort.descending = !sort.descending;
            }
            KeyCode::Char('/') => self.editing_filter = true,
            KeyCode::Char('p' | ' ') => {
                self.paused = !self.paused;
                self.displayed_dashboard = Arc::clone(&self.latest_dashboard);
            }
            KeyCode::Char('?' | 'h') => self.show_help = true,
            _ => return KeyPressOutcome::Continue,
        }
        self.rebuild_table();
        KeyPressOutcome::Continue
    }

    fn cycle_view(&mut self, steps: usize) {
        self.switch_view(View::ALL[(self.view as usize + steps) % View::ALL.len()]);
    }

    fn switch_view(&mut self, view: View) {
        self.view = view;
        self.service_filter = None;
        self.filter_text.clear();
        (self.selected_row_index, self.scroll_offset) = (0, 0);
    }

    /// Switches from the selected service to the list of its backends.
    fn show_backends_of_selected_service(&mut self) {
        let Some(row) = self.table.rows.get(self.selected_row_index) else {
            return;
        };
        if self.view != View::Services {
            return;
        }
        let key = row.key.clone();
        let name = key.split(' ').next().map(str::to_owned);
        self.switch_view(View::Backends);
        self.selected_row_key_by_view[View::Services as usize] = Some(key);
        self.selected_row_key_by_view[View::Backends as usize] = None;
        self.service_filter = name;
    }

    fn select_row(&mut self, index: usize) {
        self.selected_row_index = index;
        let key = self.table.rows.get(index).map(|row| row.key.clone());
        self.selected_row_key_by_view[self.view as usize] = key;
    }

    /// Rebuilds the table, and keeps the selected row selected if it still exists.
    fn rebuild_table(&mut self) {
        let service = self.service_filter.as_deref();
        self.table = self.view.build_table(
            &self.displayed_dashboard,
            service,
            self.election_report.as_ref(),
        );
        self.table.filter(&self.filter_text);
        let sort = self.sort_order();
        self.table.sort(sort.column, sort.descending);
        let selected_key = self.selected_row_key_by_view[self.view as usize].as_ref();
        let index =
            selected_key.and_then(|key| self.table.rows.iter().position(|row| row.key == *key));
        let last = self.table.rows.len().saturating_sub(1);
        self.selected_row_index = index.unwrap_or(self.selected_row_index).min(last);
    }
}

impl SortOrder {
    /// Returns the default order for a column: ascending for text, descending for numbers.
    fn default_for_column(view: View, column: usize) -> Self {
        let descending = view
            .columns()
            .get(column)
            .is_some_and(|column| column.is_numeric);
        Self { column, descending }
    }
}
