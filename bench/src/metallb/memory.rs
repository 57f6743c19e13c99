//! Reads the memory of a container's process, and what the kernel has allocated for the container.

use std::fs;

use anyhow::{Context, Result};

const MIB: f64 = (1 << 20) as f64;

pub(super) struct ContainerMemory {
    /// The resident pages of the process, with those of its program file and without mapped BPF maps.
    pub(super) process_mib: f64,
    /// The kernel memory that is charged to the container's cgroup, such as BPF maps and page tables.
    pub(super) kernel_mib: f64,
}

impl ContainerMemory {
    pub(super) fn read_for_pid(pid: u32) -> Result<Self> {
        Ok(Self {
            process_mib: sum_resident_kib(&read_file(&format!("/proc/{pid}/smaps"))?) * 1024.0
                / MIB,
            kernel_mib: read_kernel_bytes(pid)? / MIB,
        })
    }
}

/// Adds up the `Rss` lines of `/proc/PID/smaps`. BPF maps are left out, because they count as kernel memory.
fn sum_resident_kib(smaps: &str) -> f64 {
    let (mut sum, mut is_bpf_map) = (0.0, false);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("Rss:") if !is_bpf_map => {
                sum += words
                    .next()
                    .and_then(|kib| kib.parse::<f64>().ok())
                    .unwrap_or_default();
            }
            Some(word) if !word.ends_with(':') => is_bpf_map = line.ends_with("bpf-map"),
            _ => {}
        }
    }
    sum
}

fn read_kernel_bytes(pid: u32) -> Result<f64> {
    let cgroups = read_file(&format!("/proc/{pid}/cgroup"))?;
    let find_cgroup = |marker: &str| {
        cgroups
            .lines()
            .find_map(|line| Some(line.split_once(marker)?.1))
    };
    let bytes = if let Some(cgroup) = find_cgroup(":memory:") {
        read_file(&format!(
            "/sys/fs/cgroup/memory{cgroup}/memory.kmem.usage_in_bytes"
        ))?
    } else {
        let cgroup = find_cgroup("0::").context("the process is in no memory cgroup")?;
        let stat = read_file(&format!("/sys/fs/cgroup{cgroup}/memory.stat"))?;
        let kernel = stat.lines().find_map(|line| line.strip_prefix("kernel "));
        kernel
            .context("memory.stat has no line `kernel`")?
            .to_owned()
    };
    bytes.trim().parse().context("the cgroup's kernel memory")
}

fn read_file(path: &str) -> Result<String> {
    fs::read_to_string(path).with_context(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_bpf_maps_do_not_count_as_memory_of_the_process() {
        let smaps = "400000-500000 r-xp 00000000 00:2a 7 /naru\nSize: 1024 kB\nRss: 600 kB\n\
            7f00-7f80 rw-s 00000000 00:0f 9 anon_inode:bpf-map\nRss: 5000 kB\n\
            7f90-7fa0 rw-p 00000000 00:00 0\nRss: 40 kB\nVmFlags: rd wr\n";
        assert_eq!(sum_resident_kib(smaps), 640.0);
    }
}
