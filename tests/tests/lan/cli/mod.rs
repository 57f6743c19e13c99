//! The commands, the status page, and the pages of the manual.

pub mod command_line;
pub mod start_pages;
pub mod status_page;
pub mod terminal;
