//! `naru prepare-node`: the steps of an agent's pod that need `CAP_SYS_ADMIN`.

use std::{fs::File, path::Path, process::ExitCode};

use anyhow::Context;
use lb_datapath::{BPFFS, TETHER_MOUNT_DIR};
use nix::sched::{CloneFlags, setns};

/// Joins the node's mount namespace, given as the file `namespace`, and mounts a BPF file system there
/// if none exists. Also creates a marker mount (the tether): when a node reset removes that mount, the
/// BPF programs stop serving.
///
/// The process must be single-threaded, or the kernel refuses to let it join the namespace.
pub(super) fn run(namespace: &Path, pin_dir: &Path) -> anyhow::Result<ExitCode> {
    File::open(namespace)
        .and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNS)?))
        .with_context(|| format!("cannot join the mount namespace {}", namespace.display()))?;
    if lb_datapath::mount_bpffs_if_missing()? {
        println!("mounted a BPF file system at {BPFFS}");
    }
    // The agent works without a tether, for example on a node whose /var/lib is read-only.
    if let Err(error) =
        lb_datapath::create_netns_for_node_reset_detection(pin_dir, Path::new(TETHER_MOUNT_DIR))
    {
        eprintln!("warning: {error}; run `naru detach` when this node has left the cluster");
    }
    Ok(ExitCode::SUCCESS)
}
