//! `cargo xtask docs`: generates the documentation that is derived from the code.

#[cfg(test)]
mod commands;
mod install_yaml;
#[cfg(test)]
mod links;
#[cfg(test)]
mod reference;

use std::{
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Result, bail};
use lb_common::{Verdict, verdict::Fate};

use crate::{files, host};

pub(crate) const HELP: &str = "\
Writes the tables of verdicts, commands, annotations and metrics in docs/, the testbed files of
vagrant/, and deploy/single/naru.yaml. `cargo xtask test lint unit` fails if they are out of date.";

const VERDICTS_INTRO: &str = "\
# Verdicts

<!-- Made by `cargo xtask docs` out of crates/lb-common/src/verdict.rs: change it there. -->

A verdict says what Naru did with a packet. Every packet that Naru's programs see gets one. Each
verdict has a counter for each hook (`xdp`, `tc-ingress`, `tc-egress`):

```
naru status                 counters since the programs were first loaded
naru status -o json         the same for scripts, in the field `verdicts`
naru top --view verdicts    packets a second, the most frequent verdicts first
naru explain CLIENT VIP     the verdict on one packet, without sending it
```

The counters continue when the agent restarts. `naru detach` removes them.
";

/// The sections of the verdict page (fate, title and introduction), ordered by importance to an
/// operator.
const VERDICT_SECTIONS: [(Fate, &str, &str); 4] = [
    (
        Fate::Drop,
        "Dropped",
        "The packet is dropped without an answer. Find out why if such a counter grows.",
    ),
    (
        Fate::Refuse,
        "Refused",
        "Naru answers the sender itself, with TCP RST, ICMP, ARP or neighbour discovery.",
    ),
    (
        Fate::Forward,
        "Forwarded",
        "The packet goes to a backend, or a reply to its client.",
    ),
    (
        Fate::Pass,
        "Left to the stack",
        "The host's kernel handles the packet as if Naru were not there.",
    ),
];

/// Runs `cargo xtask docs`, which rewrites all generated files.
pub(crate) fn run() -> Result<ExitCode> {
    for (path, text) in generated_files()? {
        files::write(&path, text)?;
        println!("written: {}", path.display());
    }
    // A test writes these tables, because only xtask's tests depend on the agent crate.
    let mut tables = host::cargo_command("test");
    tables.args(["--quiet", "-p", "xtask", "docs::reference"]);
    host::run_command(tables.env("NARU_DOCS", "write"))?;
    // Runs the lab as a subprocess. Depending on its crate would make every xtask command wait for
    // the lab to compile.
    let vagrant = host::workspace_root().join("vagrant");
    let mut lab = Command::new(host::build_debug_binaries()?.join("naru-lab"));
    host::run_command(lab.arg("testbed").arg(&vagrant))?;
    println!("written: {}", vagrant.join("topology.json").display());
    Ok(ExitCode::SUCCESS)
}

/// Fails if `docs/verdicts.md` or the single-file manifest differs from what would be generated
/// now.
pub(crate) fn check_up_to_date() -> Result<()> {
    for (path, text) in generated_files()? {
        if files::read(&path)? != text {
            let path = path.display();
            bail!("{path} is out of date: run `cargo xtask docs`, and commit it");
        }
    }
    Ok(())
}

/// Returns the path and the expected content of each file that xtask generates itself.
fn generated_files() -> Result<[(PathBuf, String); 2]> {
    Ok([
        (
            host::workspace_root().join("docs/verdicts.md"),
            render_verdicts_page(),
        ),
        (
            install_yaml::output_path(),
            install_yaml::generate_manifest()?,
        ),
    ])
}

fn render_verdicts_page() -> String {
    let mut page = VERDICTS_INTRO.to_owned();
    for (fate, title, text) in VERDICT_SECTIONS {
        page += &format!(
            "\n## {title}\n\n{text}\n\n| verdict | meaning, and what to do |\n|---|---|\n"
        );
        for verdict in Verdict::ALL.iter().filter(|verdict| verdict.fate() == fate) {
            page += &format!("| `{verdict}` | {} |\n", verdict.text().replace('|', "\\|"));
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_page_has_exactly_one_row_with_the_description_of_each_verdict() {
        let page = render_verdicts_page();
        for verdict in Verdict::ALL {
            let start = format!("| `{verdict}` | {}", verdict.text());
            let lines = page.lines().filter(|line| line.starts_with(&start));
            assert_eq!(lines.count(), 1, "{verdict}");
        }
    }
}
