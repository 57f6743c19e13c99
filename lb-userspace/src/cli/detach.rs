//! `naru detach`: removes the programs and maps that stopped agents have left in the kernel.

use std::{path::Path, process::ExitCode};

use anyhow::Context;
use lb_api::server::RunDirLock;
use lb_datapath::DatapathError;
use lb_model::escape_control_characters;

use super::dirs::AgentDirs;

pub(super) fn run(dirs: &AgentDirs) -> anyhow::Result<ExitCode> {
    // Fail if the agent is running, because it would keep announcing VIPs that are no longer served.
    let _lock = RunDirLock::lock(dirs.run_dir())?;
    let was_attached = detach_pin_dir(dirs.pin_dir())?;
    let (mut others, mut has_running_agent) = (Vec::new(), false);
    if dirs.are_all_default() {
        others = lb_datapath::find_pin_dirs(Path::new(lb_datapath::BPFFS))?;
    }
    for pin_dir in &others {
        match detach_pin_dir(pin_dir) {
            Err(DatapathError::InUse { .. }) => {
                println!("kept {}: its agent is running", format_path(pin_dir));
                has_running_agent = true;
            }
            result => drop(result?),
        }
    }
    if !was_attached && others.is_empty() {
        let pin_dir = format_path(dirs.pin_dir());
        println!("nothing is attached: no pins in {pin_dir}");
    } else if was_attached || !has_running_agent {
        remove_floating_addresses()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Detaches the programs and removes the pins in `pin_dir`, and prints their number. Returns whether
/// there were any.
fn detach_pin_dir(pin_dir: &Path) -> Result<bool, DatapathError> {
    let removed = lb_datapath::detach_and_unpin_all(pin_dir)?;
    if !removed.is_empty() {
        println!(
            "removed {} pins from {}",
            removed.len(),
            format_path(pin_dir)
        );
    }
    Ok(!removed.is_empty())
}

fn format_path(path: &Path) -> String {
    escape_control_characters(&path.to_string_lossy()).to_string()
}

/// Removes the floating addresses that a stopped agent has left on the interfaces. The kernel would
/// otherwise keep each address until its valid lifetime (`valid_lft`) expires.
fn remove_floating_addresses() -> anyhow::Result<()> {
    let installed = lb_linux::net::FloatingAddress::list_installed();
    for floating in installed.context("listing floating addresses")? {
        let ip = floating.address.addr();
        floating
            .remove()
            .with_context(|| format!("removing {ip}; it stays until its lifetime ends"))?;
        println!("removed the floating address {ip}");
    }
    Ok(())
}
