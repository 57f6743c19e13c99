//! `naru convert` and `naru pools --manifests`, the pool commands that need no agent.

use std::{
    io::{self, Read, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context;
use lb_api::{AddressPoolReport, Reply};
use lb_ipam::{AllocationLedger, AllocatorIdentity};
use lb_source::{ConfigSource, metallb::convert as metallb, text};

use super::{OutputFormat, show};

/// Converts a legacy MetalLB ConfigMap into custom resources and prints them. Reads standard input
/// if `file` is `-`.
///
/// # Errors
/// Fails if the input cannot be read or is invalid.
pub(super) fn convert_metallb_configmap(file: &Path) -> anyhow::Result<ExitCode> {
    let (name, text) = if file == Path::new("-") {
        let mut bytes = Vec::new();
        let input = io::stdin().lock().read_to_end(&mut bytes);
        let text = input.and_then(|_| text::decode_utf8_or_utf16(&bytes));
        let text = text.context("standard input is not UTF-8 text")?;
        ("standard input".to_owned(), text)
    } else {
        let name = file.display().to_string();
        let text = text::read_text_file(file)
            .with_context(|| format!("{name} cannot be read; name a file of UTF-8 text"))?;
        (name, text)
    };
    let converted = metallb::convert_file(&name, &text)?;
    for note in &converted.warnings {
        eprintln!("note: {note}");
    }
    let mut out = io::stdout().lock();
    out.write_all(converted.yaml.as_bytes())
        .and_then(|()| out.flush())
        .context("writing to standard output")?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the addresses that the pools in a manifest directory would assign to its Services. Only
/// addresses written in the manifests count as already assigned.
///
/// # Errors
/// Fails if the manifests are invalid.
pub(super) fn print_pools_from_manifests(
    dir: PathBuf,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let loaded = ConfigSource::Manifests(dir).load()?;
    let assignment = lb_ipam::assign_pool_addresses(
        &loaded.desired,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    show::print_reply(&Reply::Pools(AddressPoolReport::from(&assignment)), format)?;
    Ok(ExitCode::SUCCESS)
}
