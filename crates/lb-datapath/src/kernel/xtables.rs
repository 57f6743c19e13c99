//! Reads the tables of iptables-legacy, which only socket options show.
#![allow(
    unsafe_code,
    reason = "no crate wraps socket options that take an argument"
)]

use std::{
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, UdpSocket},
    os::fd::AsRawFd,
};

use lb_linux::net::nftables::LegacyTable;
use nix::libc;

// From linux/netfilter_ipv4/ip_tables.h. IPv6 has the same numbers and structures.
const IPT_SO_GET_INFO: i32 = 64;
const IPT_SO_GET_ENTRIES: i32 = 65;
const TABLE_NAME_LEN: usize = 32;
/// The words of `struct ipt_getinfo` after the name: the hooks, their entries and policies, a count, a size.
const INFO_WORDS: usize = 13;
/// The offset of the entries in `struct ipt_get_entries`.
const ENTRIES_OFFSET: usize = 40;
const FILTERING_TABLES: [&str; 3] = ["raw", "mangle", "filter"];

/// Returns the tables of iptables-legacy in this network namespace that may drop packets.
///
/// # Errors
///
/// Fails if a table changes while it is read.
pub fn read_legacy_tables() -> io::Result<Vec<LegacyTable>> {
    read_existing_tables(&FILTERING_TABLES)
}

/// Returns whether [`read_legacy_tables`] would find a table.
pub fn has_legacy_tables() -> bool {
    !list_existing_tables(&FILTERING_TABLES).is_empty()
}

/// Returns whether a user-defined chain of iptables-legacy has rules, for IPv4 or IPv6.
///
/// # Errors
///
/// Fails if the table changes while it is read.
pub fn has_legacy_rules(table: &str, chain: &str) -> io::Result<bool> {
    Ok(read_existing_tables(&[table])?
        .iter()
        .any(|table| table.has_rules(chain)))
}

fn read_existing_tables(wanted: &[&str]) -> io::Result<Vec<LegacyTable>> {
    let tables = list_existing_tables(wanted).into_iter();
    tables
        .map(|(name, is_ipv6)| read_table(name, is_ipv6))
        .collect()
}

/// Returns those of the `wanted` tables that exist, each with whether it is for IPv6.
fn list_existing_tables<'a>(wanted: &[&'a str]) -> Vec<(&'a str, bool)> {
    let mut tables = Vec::new();
    for (list, is_ipv6) in [("ip_tables_names", false), ("ip6_tables_names", true)] {
        // A kernel without the module has no list, and a request for any other table would create it.
        let names = fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default();
        let existing = names
            .lines()
            .filter_map(|name| wanted.iter().find(|wanted| **wanted == name));
        tables.extend(existing.map(|name| (*name, is_ipv6)));
    }
    tables
}

fn read_table(name: &str, is_ipv6: bool) -> io::Result<LegacyTable> {
    let (socket, level) = match is_ipv6 {
        true => (UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?, libc::SOL_IPV6),
        false => (UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?, libc::SOL_IP),
    };
    let query = |option: i32, argument: &[u8], len: usize| {
        let mut buffer = name.as_bytes().to_vec();
        buffer.resize(TABLE_NAME_LEN, 0);
        buffer.extend(argument);
        buffer.resize(len, 0);
        let mut len = len as libc::socklen_t;
        // SAFETY: the kernel reads and writes at most `len` bytes, which is the length of `buffer`.
        let status = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                level,
                option,
                buffer.as_mut_ptr().cast(),
                &raw mut len,
            )
        };
        nix::errno::Errno::result(status).map(|_| buffer)
    };
    let info = query(IPT_SO_GET_INFO, &[], TABLE_NAME_LEN + 4 * INFO_WORDS)?;
    let words: Vec<u32> = info[TABLE_NAME_LEN..]
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u32::from_ne_bytes)
        .collect();
    let (valid_hooks, size) = (words[0], words[INFO_WORDS - 1]);
    let mut entries = query(
        IPT_SO_GET_ENTRIES,
        &size.to_ne_bytes(),
        ENTRIES_OFFSET + size as usize,
    )?;
    let hooks = (0..5)
        .zip(&words[1..])
        .filter(|(hook, _)| valid_hooks & 1 << hook != 0);
    Ok(LegacyTable {
        name: name.to_owned(),
        is_ipv6,
        hook_by_offset: hooks
            .map(|(hook, offset)| (*offset as usize, hook))
            .collect(),
        entries: entries.split_off(ENTRIES_OFFSET),
    })
}
