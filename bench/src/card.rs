//! The two kinds of network card that a benchmark's uplinks stand for, and the check that an
//! interface behaves like an ordinary one.

use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The kind of card that a node has as its uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Card {
    /// A card on which Naru runs at native XDP.
    NativeXdp,
    /// A card with GRO and without native XDP, on which Naru attaches only TC programs.
    Ordinary,
}

/// Checks that an interface of the calling thread's network namespace has GRO and no XDP program.
/// `ethtool` alone would not tell: a generic XDP program suspends GRO and leaves the feature on.
pub(crate) fn check_gro_without_xdp(device: &str) -> Result<()> {
    let link = read_output("ip", &["link", "show", device])?;
    ensure!(!link.contains("prog/xdp"), "{device} has an XDP program");
    let features = read_output("ethtool", &["-k", device])?;
    ensure!(
        features.contains("generic-receive-offload: on"),
        "{device} has no GRO"
    );
    Ok(())
}

fn read_output(program: &'static str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output().context(program)?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
