//! Tests the size of conntrack's table, which only the initial network namespace can change.

use std::{fs, process::Command, time::Duration};

use libtest_mimic::Failed;
use naru_lab::retry_until_ok;

use crate::node_agent;

const SIZE_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

pub(crate) fn running_agent_raises_table_size() -> Result<(), Failed> {
    let _agent = node_agent::agent_on_all_devices(crate::test_network());
    assert!(
        Command::new("modprobe")
            .arg("nf_conntrack")
            .status()?
            .success()
    );
    fs::write(SIZE_SYSCTL, "4096")?;
    retry_until_ok(Duration::from_secs(60), || {
        match fs::read_to_string(SIZE_SYSCTL)?.trim() {
            "131072" => Ok(()),
            size => Err(format!("the size is {size}").into()),
        }
    })
}
