//! Looks a name up as the host's other programs do.
//!
//! A build with glibc calls `getaddrinfo`. The static program has musl, whose answers differ: it takes the
//! fastest name server instead of the first, drops an address if the query for the other family fails, and
//! tries no search domain for a name with a dot. That program therefore follows glibc's rules itself, for the
//! sources `files` and `dns` of `nsswitch.conf`.

mod config;
mod query;

use std::{
    collections::BTreeSet,
    env, fs, io,
    net::{IpAddr, ToSocketAddrs},
    time::{Duration, Instant},
};

use self::{
    config::ResolverConfig,
    query::{QueryError, query_name_servers},
};
use super::answers::Lookup;

/// The time for which the host's files count as unchanged.
const MAX_FILE_AGE: Duration = Duration::from_secs(1);

/// Looks up one name after the other.
#[derive(Default)]
pub(super) struct Resolver {
    files: Option<ResolverFiles>,
}

/// The host's files that decide a lookup. One that cannot be read matters only if a lookup needs it.
struct ResolverFiles {
    read_at: Instant,
    sources: Result<Vec<Source>, String>,
    hosts: Result<String, String>,
    config: Result<ResolverConfig, String>,
}

impl Resolver {
    /// Returns the addresses of `name` in both families.
    pub(super) fn resolve_name(&mut self, name: &str) -> Lookup {
        if cfg!(target_env = "musl") {
            self.files
                .take_if(|files| files.read_at.elapsed() > MAX_FILE_AGE);
            return self
                .files
                .get_or_insert_with(ResolverFiles::read)
                .resolve_by_glibc_rules(name);
        }
        let found = (name, 0).to_socket_addrs();
        let found = found.map(|addresses| addresses.map(|address| address.ip()).collect());
        found.map_err(|error| error.to_string())
    }
}

impl ResolverFiles {
    fn read() -> Self {
        Self {
            read_at: Instant::now(),
            sources: read_if_present("/etc/nsswitch.conf").map(|text| list_sources(&text)),
            hosts: read_if_present("/etc/hosts"),
            config: read_resolver_config(),
        }
    }

    fn resolve_by_glibc_rules(&self, name: &str) -> Lookup {
        let mut lookup = Err("/etc/nsswitch.conf names neither files nor dns".to_owned());
        for source in self.sources.as_ref()? {
            lookup = match source {
                Source::Files => find_in_hosts_file(self.hosts.as_ref()?, name),
                Source::Dns => search_dns(name, self.config.as_ref()?),
            };
            if lookup.is_ok() {
                break;
            }
        }
        lookup
    }
}

fn read_resolver_config() -> Result<ResolverConfig, String> {
    let host_name = nix::unistd::gethostname().map_err(|error| error.to_string())?;
    let mut text = read_if_present("/etc/resolv.conf")?;
    for (variable, keyword) in [("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")] {
        text.extend(env::var(variable).map(|value| format!("\n{keyword} {value}")));
    }
    Ok(ResolverConfig::parse(&text, &host_name.to_string_lossy()))
}

fn read_if_present(path: &str) -> Result<String, String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(format!("reading {path}: {error}")),
    }
}

/// Returns the words of each line, without its comment.
fn split_into_words(text: &str) -> impl Iterator<Item = impl Iterator<Item = &str>> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    lines.map(str::split_ascii_whitespace)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Files,
    Dns,
}

/// Returns the sources of host names in the order of `nsswitch.conf`. systemd-resolved reads both itself, and is
/// also the name server of `resolv.conf`.
fn list_sources(nsswitch: &str) -> Vec<Source> {
    let mut lines = nsswitch.lines().rev();
    let services = lines.find_map(|line| line.trim_start().strip_prefix("hosts:"));
    let services = split_into_words(services.unwrap_or("files dns")).flatten();
    let sources = services.flat_map(|service| match service {
        "files" => &[Source::Files][..],
        "dns" => &[Source::Dns],
        "resolve" => &[Source::Files, Source::Dns],
        _ => &[],
    });
    let mut distinct = Vec::new();
    for source in sources {
        if !distinct.contains(source) {
            distinct.push(*source);
        }
    }
    distinct
}

fn find_in_hosts_file(hosts: &str, name: &str) -> Lookup {
    let found = split_into_words(hosts).filter_map(|mut words| {
        let ip: IpAddr = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(ip)
    });
    Some(BTreeSet::from_iter(found))
        .filter(|addresses| !addresses.is_empty())
        .ok_or_else(|| "it is not in /etc/hosts".to_owned())
}

/// Tries `name` as it is and in the search domains, in the order of glibc's `res_search`. Unlike that, it stops if a
/// server has answered only one of the two queries, because a later candidate may be another host.
fn search_dns(name: &str, config: &ResolverConfig) -> Lookup {
    // A name server that fails says more than one that lacks the name.
    let mut worst_error = QueryError::NoSuchName;
    let dot_count = name.matches('.').count();
    let is_absolute = name.ends_with('.');
    let is_tried_first = is_absolute || dot_count >= config.ndots;
    let is_tried_last = !is_tried_first
        && (dot_count > 0 || config.queries_single_labels || config.search_domains.is_empty());
    let domains = config
        .search_domains
        .iter()
        .filter(|_| !is_absolute)
        .map(Some);
    let candidates = is_tried_first
        .then_some(None)
        .into_iter()
        .chain(domains)
        .chain(is_tried_last.then_some(None));
    let mut skips_domains = false;
    for domain in candidates {
        let result = match domain {
            Some(_) if skips_domains => continue,
            Some(domain) => query_name_servers(&format!("{name}.{domain}"), config),
            None => query_name_servers(name, config),
        };
        let error = match result {
            Ok(addresses) => return Ok(addresses),
            Err(error @ QueryError::LostAnswer(..)) => return Err(error.to_string()),
            Err(error) => error,
        };
        // A later domain may have another host of this name.
        skips_domains |= domain.is_some()
            && !matches!(error, QueryError::NoSuchName | QueryError::ServerFailure(_));
        worst_error = worst_error.max(error);
    }
    Err(worst_error.to_string())
}

#[cfg(test)]
mod tests;
