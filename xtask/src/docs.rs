//! Pages of documentation that are made out of the code.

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

const INTRO: &str = "\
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

/// The groups, what matters most to an operator first.
const GROUPS: [(Fate, &str, &str); 4] = [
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

/// `cargo xtask docs`: writes the pages.
pub(crate) fn run() -> Result<ExitCode> {
    for (path, text) in generated()? {
        files::write(&path, text)?;
        println!("written: {}", path.display());
    }
    // Only the tests link to the agent.
    let mut tables = host::cargo("test");
    tables.args(["--quiet", "-p", "xtask", "docs::reference"]);
    host::status(tables.env("NARU_DOCS", "write"))?;
    // The lab's data is not linked to: it would make everybody wait for the lab to build.
    let vagrant = host::root().join("vagrant");
    let mut lab = Command::new(host::programs()?.join("naru-lab"));
    host::status(lab.arg("testbed").arg(&vagrant))?;
    println!("written: {}", vagrant.join("topology.json").display());
    Ok(ExitCode::SUCCESS)
}

/// Fails where a page is not what the code says.
pub(crate) fn check() -> Result<()> {
    for (path, text) in generated()? {
        if files::read(&path)? != text {
            let path = path.display();
            bail!("{path} is out of date: run `cargo xtask docs`, and commit it");
        }
    }
    Ok(())
}

/// Returns the generated files, each with its current text.
fn generated() -> Result<[(PathBuf, String); 2]> {
    Ok([
        (host::root().join("docs/verdicts.md"), verdicts()),
        (install_yaml::path(), install_yaml::generate()?),
    ])
}

fn verdicts() -> String {
    let mut page = INTRO.to_owned();
    for (fate, title, text) in GROUPS {
        page += &format!(
            "\n## {title}\n\n{text}\n\n| verdict | meaning, and what to do |\n|---|---|\n"
        );
        for verdict in Verdict::ALL.iter().filter(|it| it.fate() == fate) {
            page += &format!("| `{verdict}` | {} |\n", verdict.text().replace('|', "\\|"));
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_verdict_has_one_line_with_its_text() {
        let page = verdicts();
        for verdict in Verdict::ALL {
            let start = format!("| `{verdict}` | {}", verdict.text());
            let lines = page.lines().filter(|line| line.starts_with(&start));
            assert_eq!(lines.count(), 1, "{verdict}");
        }
    }
}
