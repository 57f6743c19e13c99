//! Checks the parsers of what people write: the configuration file, flags and `resolv.conf`.

use lb_common::Algorithm;
use lb_source::{LoadResult, config, flags::ServiceFlags, text};

use crate::{manifests::check_compile, resolver_config::ResolverConfig};

/// Reads `bytes` as a configuration file, and compiles the result.
pub fn check_config(bytes: &[u8]) {
    if let Ok(text) = text::decode_utf8_or_utf16(bytes) {
        check_loaded(config::parse_config("fuzz.yaml", &text));
    }
}

/// Reads the lines of `bytes` as `--vip`, `--backend` and `--health-check`, and compiles the result.
pub fn check_flags(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let flags = ServiceFlags {
        vips: text.lines().take(1).flat_map(str::parse).collect(),
        backends: text.lines().skip(1).take(1).flat_map(str::parse).collect(),
        algorithm: Algorithm::RoundRobin,
        health_check: text.lines().nth(2).map(str::to_owned),
    };
    check_loaded(flags.load());
}

fn check_loaded(result: LoadResult) {
    match result {
        Ok(loaded) => check_compile(&loaded.desired),
        Err(rejected) => assert!(!rejected.problems.is_empty()),
    }
}

/// Asserts that any `resolv.conf` gives settings within glibc's limits, with which a lookup ends.
pub fn check_resolver_config(bytes: &[u8]) {
    let config = ResolverConfig::parse(&String::from_utf8_lossy(bytes), "nuc01.lan");
    assert!((1..=3).contains(&config.name_servers.len()));
    assert!((1..=30).contains(&config.timeout.as_secs()));
    assert!((1..=5).contains(&config.attempts) && config.ndots <= 15);
}
