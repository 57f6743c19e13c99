//! `naru man`: generates the manual pages from the help texts.

use std::{fs, path::Path, process::ExitCode};

use anyhow::Context;
use clap_mangen::Man;

/// Writes a manual page for `naru` and for each visible subcommand into `dir`.
pub(super) fn write_man_pages(dir: &Path) -> anyhow::Result<ExitCode> {
    let naru = super::build_command().disable_help_subcommand(true);
    // clap_mangen leaves out the description of an option that `-h` hides.
    let mut naru =
        naru.mut_subcommands(|command| command.mut_args(|arg| arg.hide_short_help(false)));
    naru.build();
    let commands = naru
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    for command in commands.chain([&naru]) {
        let man = Man::new(command.clone()).section("8").manual("Naru");
        let path = dir.join(man.get_filename());
        fs::write(&path, render_man_page(&man)?).with_context(|| path.display().to_string())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn render_man_page(man: &Man) -> anyhow::Result<String> {
    let mut page = Vec::new();
    man.render(&mut page)?;
    // Turn off line filling (`.nf`), so that the examples keep their line breaks.
    let page = String::from_utf8(page)?;
    Ok(page.replace("\n.SH EXTRA\n", "\n.SH NOTES\n.nf\n"))
}
