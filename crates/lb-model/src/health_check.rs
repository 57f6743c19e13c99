//! The settings of active health checks.

use std::{fmt, net::IpAddr, ops::RangeInclusive, path::PathBuf, sync::Arc, time::Duration};

/// The settings of the active health check for a service's endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The type of probe to send.
    pub probe: HealthProbe,
    /// The address to probe. `None` means the endpoint's own address.
    pub address: Option<IpAddr>,
    /// The port to probe. `None` means the endpoint's own port.
    pub port: Option<u16>,
    /// The time from the start of one check to the start of the next.
    pub interval: Duration,
    /// The time after which an unanswered check counts as failed.
    pub timeout: Duration,
    /// The number of consecutive successful checks that make an endpoint healthy again.
    pub rise: u32,
    /// The number of consecutive failed checks that make an endpoint unhealthy.
    pub fall: u32,
    /// Whether an endpoint's connections are reset when it becomes unhealthy, provided that another
    /// endpoint is healthy. `None` means that the user has not set this, so that
    /// [`crate::ServiceDefaults`] applies.
    pub close_connections_when_unhealthy: Option<bool>,
}

impl HealthCheck {
    /// Returns whether both checks send the same probe to the same address and port, so that a result
    /// of one holds for the other.
    pub fn has_same_probe(&self, other: &Self) -> bool {
        (&self.probe, self.address, self.port) == (&other.probe, other.address, other.port)
    }
}

/// The type of probe that a health check sends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthProbe {
    /// A TCP connection attempt, which succeeds if the endpoint accepts it.
    #[default]
    Tcp,
    /// An HTTP GET request, with or without TLS. All ports and endpoints of a Service share the
    /// settings.
    Http(Arc<HttpProbe>),
    /// A DNS query, which succeeds if the response has no error and at least one answer record.
    Dns(Arc<DnsProbe>),
    /// A program on the agent's host, which succeeds if it exits with status 0. Only the
    /// configuration file may define one.
    Command(Arc<CommandProbe>),
}

/// The request and the expected response of an HTTP or HTTPS check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpProbe {
    /// The path and query string of the request.
    pub path: String,
    /// The name for the `Host` header, for SNI and for verifying the certificate. `None` means the
    /// endpoint's address.
    pub server_name: Option<String>,
    /// The HTTP status codes that count as a successful check.
    pub expected_statuses: Vec<RangeInclusive<u16>>,
    /// The text that the response body must contain.
    pub expected_body_substring: Option<String>,
    /// The TLS settings. `None` means plain HTTP.
    pub tls: Option<ProbeTls>,
}

/// The TLS settings of an HTTPS check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTls {
    /// The certificates that the server's certificate is verified against.
    pub trust_anchors: ProbeTrustAnchors,
    /// The certificate to present if the server asks for one.
    pub client_certificate: Option<ProbeClientCertificate>,
}

/// The trust anchors of an HTTPS check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeTrustAnchors {
    /// Any certificate is accepted.
    Unverified,
    /// A PEM file on the agent's host. Only the configuration file may name one.
    CaFile(PathBuf),
    /// Certificates in PEM format.
    CaPem(Vec<u8>),
}

/// The PEM files of a TLS client certificate. Only the configuration file may name them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeClientCertificate {
    /// The file with the certificate chain.
    pub cert_file: PathBuf,
    /// The file with the private key.
    pub key_file: PathBuf,
}

/// The query of a DNS check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsProbe {
    /// The name to query, in ASCII, with labels of at most 63 bytes.
    pub name: String,
    /// The type of record to query.
    pub record_type: DnsRecordType,
    /// Whether the query is sent over TCP instead of UDP.
    pub over_tcp: bool,
}

/// The type of a DNS resource record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsRecordType {
    /// The mnemonic, such as `AAAA`.
    pub name: &'static str,
    /// The value of the QTYPE field.
    pub code: u16,
}

/// The program of a command check, which runs without a shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandProbe {
    /// The absolute path of the program.
    pub program: PathBuf,
    /// The arguments, in which `$(NAME)` expands to the checked address or port if `NAME` is
    /// `NARU_BACKEND_ADDRESS` or `NARU_BACKEND_PORT`.
    pub arguments: Vec<String>,
    /// The account that runs the program, or `None` for root.
    pub user: Option<String>,
    /// The configuration file that names the program. Its ownership decides about the program's rights.
    pub named_in: PathBuf,
}

impl HttpProbe {
    /// The HTTP status codes that count as success unless the check lists others.
    pub const DEFAULT_STATUSES: RangeInclusive<u16> = 200..=399;

    /// Creates a plain HTTP check of `path` that expects the default statuses and any body.
    pub fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            server_name: None,
            expected_statuses: vec![Self::DEFAULT_STATUSES],
            expected_body_substring: None,
            tls: None,
        }
    }

    /// Formats the expected statuses as in `200,300-399`.
    pub fn format_statuses(&self) -> String {
        let ranges = self
            .expected_statuses
            .iter()
            .map(|range| match range.clone().into_inner() {
                (first, last) if first == last => first.to_string(),
                (first, last) => format!("{first}-{last}"),
            });
        ranges.collect::<Vec<_>>().join(",")
    }
}

impl DnsRecordType {
    /// The type of an IPv4 address record, which a check queries by default.
    pub const A: Self = Self::new("A", 1);
    /// The types that a check may query.
    pub const ALL: [Self; 8] = [
        Self::A,
        Self::new("AAAA", 28),
        Self::new("MX", 15),
        Self::new("NS", 2),
        Self::new("PTR", 12),
        Self::new("SOA", 6),
        Self::new("SRV", 33),
        Self::new("TXT", 16),
    ];

    const fn new(name: &'static str, code: u16) -> Self {
        Self { name, code }
    }
}

impl CommandProbe {
    /// The environment variable that holds the checked IP address.
    pub const ADDRESS_VARIABLE: &str = "NARU_BACKEND_ADDRESS";
    /// The environment variable that holds the checked port.
    pub const PORT_VARIABLE: &str = "NARU_BACKEND_PORT";
}

impl Default for HealthCheck {
    /// Returns HAProxy's defaults, with a timeout of half the interval.
    fn default() -> Self {
        Self {
            probe: HealthProbe::default(),
            address: None,
            port: None,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            rise: 2,
            fall: 3,
            close_connections_when_unhealthy: None,
        }
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.probe {
            HealthProbe::Tcp => f.write_str("tcp")?,
            HealthProbe::Http(http) => http.fmt(f)?,
            HealthProbe::Dns(dns) => {
                let transport = if dns.over_tcp { " transport=tcp" } else { "" };
                write!(
                    f,
                    "dns:{} type={}{transport}",
                    dns.name, dns.record_type.name
                )?;
            }
            // The arguments may hold a password, and the status page shows this text.
            HealthProbe::Command(command) => {
                write!(f, "command:{}", command.program.display())?;
                if let Some(user) = &command.user {
                    write!(f, " user={user}")?;
                }
            }
        }
        if let Some(address) = self.address {
            write!(f, " address={address}")?;
        }
        if let Some(port) = self.port {
            write!(f, " port={port}")?;
        }
        let (interval, timeout) = (self.interval.as_millis(), self.timeout.as_millis());
        write!(f, " interval={interval}ms timeout={timeout}ms")?;
        write!(f, " rise={} fall={}", self.rise, self.fall)?;
        match self.close_connections_when_unhealthy {
            Some(closes) => write!(f, " close_connections={closes}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for HttpProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        write!(f, "{scheme}:{}", self.path)?;
        if let Some(tls) = &self.tls {
            match &tls.trust_anchors {
                ProbeTrustAnchors::Unverified => f.write_str(" verify=false")?,
                ProbeTrustAnchors::CaFile(path) => write!(f, " ca_file={}", path.display())?,
                ProbeTrustAnchors::CaPem(pem) => write!(f, " ca=({} bytes)", pem.len())?,
            }
            if let Some(client) = &tls.client_certificate {
                write!(f, " client_cert_file={}", client.cert_file.display())?;
            }
        }
        if let Some(name) = &self.server_name {
            write!(f, " server_name={name}")?;
        }
        if self.expected_statuses != [Self::DEFAULT_STATUSES] {
            write!(f, " status={}", self.format_statuses())?;
        }
        if let Some(body) = &self.expected_body_substring {
            write!(f, " body='{body}'")?;
        }
        Ok(())
    }
}
