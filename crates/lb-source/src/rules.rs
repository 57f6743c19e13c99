//! Parses and validates addresses, ports and options, so that all sources report the same errors.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use lb_common::{Algorithm, ForwardingMode, Protocol, affinity_link::MAX_LINKED_PORTS, maglev};
use lb_model::{Endpoint, Frontend, FrontendPorts, Service, SnatSourceKind};

use crate::duration::parse_duration_or_seconds;

/// The wildcard port. In a frontend it means all ports. In a backend it means that the destination port of
/// the client's packet is kept.
const ALL_PORTS: &str = "*";
/// Maximum weight of an endpoint.
pub(crate) const MAX_WEIGHT: u32 = 1_000;
/// Maximum session affinity timeout in seconds: one day, as in Kubernetes.
const MAX_AFFINITY_SECS: u64 = 86_400;

/// The reason why a value is invalid, with advice on how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValidationError {
    pub(crate) message: String,
    pub(crate) remedy: String,
}

impl ValidationError {
    pub(crate) fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Prefixes the error message with `text` in backquotes. `text` is the whole input, such as `IP:PORT`,
    /// of which the message concerns one part.
    fn prefix_with_input(self, text: &str) -> Self {
        Self::new(format!("`{text}`: {}", self.message), self.remedy)
    }
}

impl std::fmt::Display for ValidationError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.message, self.remedy)
    }
}

/// Parses a virtual IP, which must be a unicast address that is neither loopback nor IPv6
/// link-local.
pub(crate) fn parse_vip(text: &str) -> Result<IpAddr, ValidationError> {
    let ip = parse_ip(text)?;
    match describe_special_address(ip) {
        None => Ok(ip),
        Some(reason) => Err(ValidationError::new(
            format!("{ip} is {reason} and cannot be a virtual IP"),
            "use a unicast address of the network that the clients reach",
        )),
    }
}

/// Parses an endpoint's IP address. Rejects unspecified, loopback, link-local and multicast
/// addresses, like Kubernetes' `ValidateEndpointIP`.
pub(crate) fn parse_endpoint_ip(text: &str) -> Result<IpAddr, ValidationError> {
    let ip = parse_ip(text)?;
    let reason = match ip {
        IpAddr::V4(ip) if ip.is_link_local() => "a link-local address",
        ip => match describe_special_address(ip) {
            None => return Ok(ip),
            Some(reason) => reason,
        },
    };
    Err(ValidationError::new(
        format!("backend {ip} is {reason}"),
        "write the address by which this node reaches the backend",
    ))
}

/// Describes `ip` if it is a special-purpose address, such as loopback or multicast. Returns `None`
/// for an ordinary unicast address.
fn describe_special_address(ip: IpAddr) -> Option<&'static str> {
    match ip {
        ip if ip.is_unspecified() => Some("the unspecified address"),
        ip if ip.is_loopback() => Some("a loopback address"),
        ip if ip.is_multicast() => Some("a multicast address"),
        IpAddr::V4(ip) if ip.is_broadcast() => Some("the broadcast address"),
        IpAddr::V6(ip) if ip.is_unicast_link_local() => Some("a link-local address"),
        _ => None,
    }
}

fn parse_ip(text: &str) -> Result<IpAddr, ValidationError> {
    let ip = text.trim().parse().map_err(|_| {
        ValidationError::new(
            format!("`{text}` is not an IP address"),
            "write it as 192.168.56.11",
        )
    })?;
    // Packets to an IPv4-mapped address are sent as IPv4.
    if let IpAddr::V6(v6) = ip
        && let Some(v4) = v6.to_ipv4_mapped()
    {
        let message = format!("{v6} is an IPv4-mapped IPv6 address");
        return Err(ValidationError::new(message, format!("write it as {v4}")));
    }
    Ok(ip)
}

/// Parses a source range in CIDR notation and clears its host bits.
pub(crate) fn parse_cidr(text: &str) -> Result<IpNet, ValidationError> {
    let text = text.trim();
    let example = match text.parse::<IpAddr>() {
        Ok(ip) => IpNet::from(ip).to_string(),
        Err(_) => "10.0.0.0/8".to_owned(),
    };
    let network: IpNet = text.parse().map_err(|_| {
        let message = format!("`{text}` is not a network");
        ValidationError::new(message, format!("write it as {example}"))
    })?;
    Ok(network.trunc())
}

/// Sorts and deduplicates networks, so that equivalent lists compare equal.
pub(crate) fn normalize_cidrs(mut networks: Vec<IpNet>) -> Vec<IpNet> {
    networks.sort_unstable();
    networks.dedup();
    networks
}

/// Validates a session affinity timeout given in seconds.
pub(crate) fn validate_affinity_timeout(seconds: i64) -> Result<Duration, ValidationError> {
    match u64::try_from(seconds) {
        Ok(seconds @ 1..=MAX_AFFINITY_SECS) => Ok(Duration::from_secs(seconds)),
        _ => Err(ValidationError::new(
            format!("an affinity of {seconds} seconds is out of range"),
            format!("use a number from 1 to {MAX_AFFINITY_SECS}"),
        )),
    }
}

/// Parses a session affinity timeout of the configuration file.
pub(crate) fn parse_affinity_timeout(text: &str) -> Result<Duration, ValidationError> {
    let allowed = Duration::from_secs(1)..=Duration::from_secs(MAX_AFFINITY_SECS);
    let timeout = parse_duration_or_seconds(text).filter(|timeout| allowed.contains(timeout));
    timeout.ok_or_else(|| {
        ValidationError::new(
            format!("`{text}` is not a duration of a session affinity"),
            "write a duration from 1s to 24h, such as 10m",
        )
    })
}

/// Validates a port number, which Kubernetes stores as an `i32`.
pub(crate) fn validate_port(number: i32) -> Result<u16, ValidationError> {
    match u16::try_from(number) {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(ValidationError::new(
            format!("port {number} does not exist"),
            "use a port from 1 to 65535",
        )),
    }
}

/// Parses a Kubernetes `protocol` field. A missing or empty value means TCP.
pub(crate) fn parse_protocol(text: Option<&str>) -> Result<Protocol, ValidationError> {
    match text {
        None | Some("" | "TCP") => Ok(Protocol::Tcp),
        Some("UDP") => Ok(Protocol::Udp),
        Some("SCTP") => Ok(Protocol::Sctp),
        Some(other) => Err(ValidationError::new(
            format!("`{other}` is not a protocol"),
            "write TCP, UDP or SCTP",
        )),
    }
}

/// Splits `IP:PORT` into the unparsed IP address and the port. Error messages show `example` as the
/// correct form.
fn split_ip_and_port<P>(
    text: &str,
    example: &str,
    parse_port: impl FnOnce(&str) -> Result<P, ValidationError>,
) -> Result<(String, P), ValidationError> {
    let remedy = || format!("write it as {example}");
    let (ip, port) = match text.rsplit_once(':') {
        // A bare IPv6 address has colons, but no port.
        Some((ip, port)) if !ip.contains(':') || ip.ends_with(']') => (ip, port),
        _ => {
            let ip = text.trim();
            let port = example
                .rsplit(':')
                .next()
                .and_then(|port| port.parse().ok());
            return Err(match ip.parse::<IpAddr>() {
                // The user probably meant an IPv6 address with a port, but left out the brackets.
                Ok(_) if let Some(addr) = parse_unbracketed_ipv6(ip) => ValidationError::new(
                    format!("`{ip}` is an IPv6 address without a port"),
                    format!("write {addr}, if the last group is the port"),
                ),
                Ok(ip) => ValidationError::new(
                    format!("{ip}: the port is missing"),
                    format!("write {}", SocketAddr::new(ip, port.unwrap_or(80))),
                ),
                Err(_) => ValidationError::new(format!("`{text}` is not IP:PORT"), remedy()),
            });
        }
    };
    let port = parse_port(port).map_err(|error| error.prefix_with_input(text))?;
    let ip = ip.trim_start_matches('[').trim_end_matches(']');
    if ip.is_empty() {
        return Err(ValidationError::new(
            format!("`{text}`: the address is missing"),
            remedy(),
        ));
    }
    Ok((ip.to_owned(), port))
}

/// Interprets the last group of a string such as `fd00::11:80` as a port, to suggest a correction.
fn parse_unbracketed_ipv6(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.rsplit_once(':')?;
    let port = port.parse().ok().filter(|&port: &u16| port > 0)?;
    Some(SocketAddr::new(ip.parse().ok()?, port))
}

fn parse_port_number(text: &str) -> Result<u16, ValidationError> {
    let port = text.parse().ok().filter(|&port| port > 0);
    port.ok_or_else(|| {
        ValidationError::new(
            format!("`{text}` is not a port"),
            "use a port from 1 to 65535",
        )
    })
}

/// Parses `PORT`, `FIRST-LAST` or `*` (all ports). Returns the first and the last port, where the last
/// is `None` for a single port.
fn parse_port_or_range(text: &str) -> Result<(u16, Option<u16>), ValidationError> {
    if text == ALL_PORTS {
        return Ok((1, Some(u16::MAX)));
    }
    let ends = text.split_once('-');
    let Some((first, last)) = ends.filter(|(first, last)| !first.is_empty() && !last.is_empty())
    else {
        return Ok((parse_port_number(text)?, None));
    };
    match (parse_port_number(first)?, parse_port_number(last)?) {
        (first, last) if first < last => Ok((first, Some(last))),
        _ => Err(ValidationError::new(
            format!("the port range {text} does not end above its first port"),
            "write the lower port first, as in 10000-20000, or a single port",
        )),
    }
}

/// Splits the suffix `/tcp`, `/udp` or `/sctp` off `text`, and returns the rest and the selected
/// protocols. Without a suffix, the port `*` selects all three protocols, and any other port selects
/// TCP.
fn split_off_protocol_suffix(text: &str) -> Result<(&str, &'static [Protocol]), ValidationError> {
    match text.split_once('/') {
        None if text.ends_with(ALL_PORTS) => {
            Ok((text, &[Protocol::Tcp, Protocol::Udp, Protocol::Sctp]))
        }
        None => Ok((text, &[Protocol::Tcp])),
        Some((rest, "tcp" | "TCP")) => Ok((rest, &[Protocol::Tcp])),
        Some((rest, "udp" | "UDP")) => Ok((rest, &[Protocol::Udp])),
        Some((rest, "sctp" | "SCTP")) => Ok((rest, &[Protocol::Sctp])),
        Some((_, other)) => Err(ValidationError::new(
            format!("`{text}`: `{other}` is not a protocol that naru balances"),
            "end it with /tcp, /udp or /sctp",
        )),
    }
}

/// Parses `PORT`, `FIRST-LAST` or `*`, optionally followed by a protocol, into one value for each
/// protocol.
pub(crate) fn parse_ports(text: &str) -> Result<Vec<FrontendPorts>, ValidationError> {
    let (ports, protocols) = split_off_protocol_suffix(text)?;
    let (first, last) = parse_port_or_range(ports)?;
    let with_protocol = |&protocol| FrontendPorts {
        first,
        protocol,
        last,
    };
    Ok(protocols.iter().map(with_protocol).collect())
}

/// Parses `IP:PORT`, `IP:FIRST-LAST` or `IP:*`, optionally followed by a protocol, into one frontend
/// for each protocol. A wildcard gets the unspecified address. The address may be a loopback address, so
/// Kubernetes objects must not come here.
pub(crate) fn parse_frontends(text: &str) -> Result<Vec<Frontend>, ValidationError> {
    let (addr, protocols) = split_off_protocol_suffix(text)?;
    // As in HAProxy and nginx, these two forms mean IPv4.
    let addr = match addr.trim().rsplit_once(':') {
        Some(("" | "*", port)) => &format!("0.0.0.0:{port}"),
        _ => addr,
    };
    let (ip, (first, last)) = split_ip_and_port(addr, "192.168.56.11:80", parse_port_or_range)?;
    let has_one_port = last.is_none() && !protocols.contains(&Protocol::Sctp);
    let ip = match parse_ip(&ip)? {
        own if (own.is_unspecified() || own.is_loopback()) && has_one_port => own,
        wildcard if wildcard.is_unspecified() => {
            return Err(ValidationError::new(
                format!("`{text}`: a wildcard has one TCP or UDP port"),
                "write an address before the colon, or list single ports in `frontends`",
            ));
        }
        loopback if loopback.is_loopback() => {
            return Err(ValidationError::new(
                format!("`{text}`: a frontend on localhost has one TCP or UDP port"),
                "list single ports in `frontends`",
            ));
        }
        _ => parse_vip(&ip)?,
    };
    let with_protocol = |&protocol| {
        FrontendPorts {
            first,
            protocol,
            last,
        }
        .to_frontend_at(ip)
    };
    Ok(protocols.iter().map(with_protocol).collect())
}

/// Parses a frontend of one protocol, in one of the forms of [`parse_frontends`].
pub(crate) fn parse_frontend(text: &str) -> Result<Frontend, ValidationError> {
    match parse_frontends(text)?[..] {
        [frontend] => Ok(frontend),
        _ => Err(ValidationError::new(
            format!("`{text}` stands for several protocols"),
            "end it with /tcp, /udp or /sctp",
        )),
    }
}

/// The address of a backend as the user has written it. Port 0 is the one to which the client has connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackendAddress {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name and a port.
    Name(String, u16),
}

/// Parses a backend address in the form `HOST:PORT`, or `HOST:*`, which gives the port 0.
pub(crate) fn parse_backend(text: &str) -> Result<BackendAddress, ValidationError> {
    if is_host_name(text.trim()) {
        let name = text.trim();
        return Err(ValidationError::new(
            format!("{name}: the port is missing"),
            format!("write {name}:8080"),
        ));
    }
    let (host, port) = split_ip_and_port(text, "10.0.0.11:8080", |port| match port {
        ALL_PORTS => Ok(0),
        _ => parse_port_number(port),
    })?;
    parse_backend_host(host.trim(), port)
}

fn parse_backend_host(host: &str, port: u16) -> Result<BackendAddress, ValidationError> {
    if is_host_name(host) {
        return Ok(BackendAddress::Name(host.to_owned(), port));
    }
    let ip = match parse_ip(host)? {
        ip if ip.is_loopback() => ip,
        _ => parse_endpoint_ip(host)?,
    };
    Ok(BackendAddress::Ip(SocketAddr::new(ip, port)))
}

/// Rejects the settings that a backend on a loopback address cannot have.
pub(crate) fn validate_loopback_backend(
    endpoint: &Endpoint,
    protocol: Protocol,
) -> Result<(), ValidationError> {
    match (&endpoint.node, protocol) {
        (Some(node), _) => Err(ValidationError::new(
            format!(
                "a backend on localhost is on whichever host gets the client, and not only on {node}"
            ),
            "remove `node`, or write that host's address",
        )),
        (None, Protocol::Sctp) => Err(ValidationError::new(
            "SCTP cannot reach a backend on localhost",
            "end the frontend with /tcp or /udp, or write the host's address",
        )),
        (None, _) => Ok(()),
    }
}

/// Returns whether `text` is a host name (RFC 1123), with underscores as containers have them. A mistyped IPv4
/// address is none, because its last label begins with a digit or all its others are numbers.
fn is_host_name(text: &str) -> bool {
    let labels = Vec::from_iter(text.strip_suffix('.').unwrap_or(text).split('.'));
    let is_valid = |label: &&str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let resembles_address = labels
        .last()
        .is_some_and(|last| last.starts_with(|first: char| first.is_ascii_digit()))
        || labels.len() == 4 && labels[..3].iter().all(|label| label.parse::<u32>().is_ok());
    text.len() <= 254 && labels.iter().all(is_valid) && !resembles_address
}

/// Parses a backend address like [`parse_backend`], and takes a host alone as `HOST:*`.
pub(crate) fn parse_backend_with_optional_port(
    text: &str,
) -> Result<BackendAddress, ValidationError> {
    let host = text.trim();
    match host.parse::<IpAddr>().is_ok() || is_host_name(host) {
        true => parse_backend_host(host, 0),
        false => parse_backend(text),
    }
}

/// Parses the name of a load-balancing algorithm.
pub(crate) fn parse_algorithm(text: &str) -> Result<Algorithm, ValidationError> {
    Algorithm::from_name(text.trim()).ok_or_else(|| {
        let message = format!("`{text}` is not an algorithm");
        ValidationError::new(message, Algorithm::UNKNOWN_NAME_HINT)
    })
}

/// Sets the forwarding mode of `service` for backends on other machines: `nat`, `dsr`, `direct` or
/// `dnat`.
pub(crate) fn set_forwarding_mode(
    service: &mut Service,
    text: &str,
) -> Result<(), ValidationError> {
    (
        service.remote_forwarding_mode,
        service.has_external_servers_without_snat,
    ) = match text.trim() {
        "nat" => (ForwardingMode::Nat, false),
        "dsr" => (ForwardingMode::Dsr, false),
        "direct" => (ForwardingMode::Dsr, true),
        "dnat" => (ForwardingMode::Nat, true),
        _ => {
            return Err(ValidationError::new(
                format!("`{text}` is not a forwarding mode"),
                "write nat, dsr if the other nodes run naru too, or direct or dnat for plain servers",
            ));
        }
    };
    service.set_by_user.forwarding_mode_is_set = true;
    Ok(())
}

/// Rejects a backend whose port differs from the frontend port `from`, if it is reached in mode `direct`.
/// That mode rewrites only the MAC address, so it cannot translate the port.
pub(crate) fn reject_port_rewrite_in_direct_mode(
    service: &Service,
    (addr, endpoint): (&SocketAddr, &Endpoint),
    from: u16,
) -> Result<(), ValidationError> {
    let is_direct =
        service.uses_direct_routing() && service.is_external_server_without_snat(endpoint);
    if !is_direct || [0, from].contains(&addr.port()) {
        return Ok(());
    }
    Err(ValidationError::new(
        format!("backend {addr} is not on port {from}: mode direct changes only the MAC address"),
        format!("let it listen on port {from}, or use mode dnat or nat"),
    ))
}

/// Rejects the health check of a service on a port range unless the check specifies a port. The endpoints
/// of such a service have no fixed port to probe.
pub(crate) fn require_health_check_port_for_port_range(
    service: &Service,
) -> Result<(), ValidationError> {
    match &service.health_check {
        Some(check) if check.port.is_none() => Err(ValidationError::new(
            "the health check of a port range needs a port",
            "set its `port` to one that the servers listen on",
        )),
        _ => Ok(()),
    }
}

/// Fails if more than `MAX_LINKED_PORTS` ports and port ranges of a service share one session affinity,
/// which is the datapath's limit. `count` is the number that share it.
pub(crate) fn validate_count_of_ports_sharing_affinity(
    count: usize,
) -> Result<(), ValidationError> {
    if count <= MAX_LINKED_PORTS {
        return Ok(());
    }
    Err(ValidationError::new(
        format!("the session affinity spans {count} ports, and the limit is {MAX_LINKED_PORTS}"),
        "use port ranges in place of single ports",
    ))
}

/// Parses the slow start duration, from 1s to 1h: the time in which a new backend ramps up to its full
/// weight.
pub(crate) fn parse_slow_start(text: &str) -> Result<Duration, ValidationError> {
    let allowed = Duration::from_secs(1)..=Duration::from_secs(3600);
    let duration = parse_duration_or_seconds(text);
    duration
        .filter(|duration| allowed.contains(duration))
        .ok_or_else(|| {
            ValidationError::new(
                format!("`{text}` is not a duration of a slow start"),
                "write a duration from 1s to 1h, such as 30s",
            )
        })
}

/// Parses the setting that selects the SNAT source address in forwarding mode `nat`: `node` or `vip`.
pub(crate) fn parse_snat_source(text: &str) -> Result<SnatSourceKind, ValidationError> {
    SnatSourceKind::from_name(text.trim())
        .map_err(|remedy| ValidationError::new(format!("`{text}` is not a SNAT source"), remedy))
}

/// Sets the SNAT source of a service of the configuration file, which may also be `localhost`.
pub(crate) fn set_snat_source(service: &mut Service, text: &str) -> Result<(), ValidationError> {
    match text.trim() {
        "localhost" => service.uses_localhost_as_source = true,
        _ => {
            let source = parse_snat_source(text).map_err(|error| {
                ValidationError::new(error.message, "write node, vip or localhost")
            });
            service.snat_source = Some(source?);
        }
    }
    Ok(())
}

/// Parses the fate of the TCP connections of a removed backend. Returns whether they may finish.
pub(crate) fn parse_gone_flows(text: &str) -> Result<bool, ValidationError> {
    match text.trim() {
        "leave" => Ok(true),
        "reset" => Ok(false),
        _ => Err(ValidationError::new(
            format!("`{text}` is not an action for the connections of a removed backend"),
            "write leave or reset",
        )),
    }
}

/// Parses whether a flow that fails gets another backend.
pub(crate) fn parse_retry(text: &str) -> Result<bool, ValidationError> {
    text.trim().parse().map_err(|_| {
        ValidationError::new(
            format!("`{text}` does not say whether to retry"),
            "write true or false",
        )
    })
}

/// Validates that a service which asks for retries has no setting that rules them out.
pub(crate) fn validate_retry(service: &Service) -> Result<(), ValidationError> {
    let is_direct = service.has_external_servers_without_snat
        && service.remote_forwarding_mode == ForwardingMode::Dsr;
    let obstacles = [
        ("Maglev", service.algorithm.is_hash_based()),
        ("session affinity", service.affinity_timeout.is_some()),
        ("mode direct", is_direct),
    ];
    match obstacles.into_iter().find(|(_, applies)| *applies) {
        Some((obstacle, _)) if service.retries_failed_flows == Some(true) => {
            Err(ValidationError::new(
                format!("a service with {obstacle} cannot retry"),
                "remove one of the two settings",
            ))
        }
        _ => Ok(()),
    }
}

/// Validates that `slots` is one of the supported Maglev table sizes.
pub(crate) fn validate_maglev_table_size(slots: u32) -> Result<u32, ValidationError> {
    if maglev::TABLE_SIZES.contains(&slots) {
        return Ok(slots);
    }
    let message = format!("{slots} is not a valid size of a Maglev table");
    Err(ValidationError::new(
        message,
        supported_maglev_sizes_message(),
    ))
}

/// Returns a hint for error messages that lists the supported Maglev table sizes.
pub(crate) fn supported_maglev_sizes_message() -> String {
    let sizes: Vec<_> = maglev::TABLE_SIZES.iter().map(u32::to_string).collect();
    format!("use one of {}", sizes.join(", "))
}

/// Parses an endpoint weight from 0 to `MAX_WEIGHT`.
pub(crate) fn parse_weight(text: &str) -> Result<u32, ValidationError> {
    match text.trim().parse() {
        Ok(weight) if weight <= MAX_WEIGHT => Ok(weight),
        _ => Err(ValidationError::new(
            format!("`{}` is not a weight", text.trim()),
            format!("use a number from 0 (takes no new flows) to {MAX_WEIGHT}"),
        )),
    }
}

/// Rejects an endpoint that equals its own frontend, which would make packets loop, and an SCTP
/// endpoint whose port differs from the frontend's.
pub(crate) fn validate_endpoint_for_frontend(
    endpoint: SocketAddr,
    frontend: &Frontend,
) -> Result<(), ValidationError> {
    if frontend.is_range() {
        return validate_endpoint_for_port_range(endpoint, frontend.addr.ip());
    }
    if endpoint == frontend.addr {
        return Err(ValidationError::new(
            format!("backend {endpoint} is the service's own frontend, so packets would loop"),
            "give the backend another address or port",
        ));
    }
    reject_sctp_port_rewrite(endpoint, frontend.addr.port(), frontend.protocol)
}

fn validate_endpoint_for_port_range(
    endpoint: SocketAddr,
    vip: IpAddr,
) -> Result<(), ValidationError> {
    if endpoint.port() != 0 {
        let text = endpoint.to_string();
        let host = text.rsplit_once(':').map_or(&*text, |(host, _)| host);
        return Err(ValidationError::new(
            format!(
                "backend {endpoint} has a port, but a port range keeps the port that the client asked for"
            ),
            format!("write {host}:{ALL_PORTS}"),
        ));
    }
    if endpoint.ip() == vip {
        return Err(ValidationError::new(
            format!("backend {vip} is the address of the port range, so packets would loop"),
            "give the backend another address",
        ));
    }
    Ok(())
}

/// Rejects an SCTP endpoint whose port differs from the frontend port `from`.
pub(crate) fn reject_sctp_port_rewrite(
    endpoint: SocketAddr,
    from: u16,
    protocol: Protocol,
) -> Result<(), ValidationError> {
    let to = endpoint.port();
    if can_forward_between_ports(protocol, from, to) {
        return Ok(());
    }
    Err(ValidationError::new(
        format!(
            "backend {endpoint} is not on port {from}: over SCTP the port cannot be changed, \
             because the checksum covers the whole packet"
        ),
        format!("let it listen on port {from}, or make the service's port {to}"),
    ))
}

/// Returns whether traffic to port `from` can be forwarded to port `to`. SCTP ports cannot be
/// rewritten, because the datapath cannot update the CRC over the whole packet (RFC 9260).
pub(crate) fn can_forward_between_ports(protocol: Protocol, from: u16, to: u16) -> bool {
    protocol != Protocol::Sctp || from == to
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::parse_test_case_table;

    #[test]
    fn valid_frontends_parse_and_invalid_ones_report_the_reason() {
        let describe =
            |text: &str| parse_frontend(text).map_or_else(|e| e.to_string(), |f| f.to_string());
        for [text, expected] in parse_test_case_table(
            "192.168.56.11:80 | 192.168.56.11:80/tcp
            192.168.56.11:53/udp | 192.168.56.11:53/udp
            192.168.56.11:80/sctp | 192.168.56.11:80/sctp
            192.168.56.11 | 192.168.56.11: the port is missing; write 192.168.56.11:80
            192.168.56.11:http | `192.168.56.11:http`: `http` is not a port; use a port from 1 to \
                65535
            192.168.56.11:0 | `192.168.56.11:0`: `0` is not a port; use a port from 1 to 65535
            example.org:80 | `example.org` is not an IP address; write it as 192.168.56.11
            :80 | 0.0.0.0:80/tcp
            *:53/udp | 0.0.0.0:53/udp
            [::]:80 | [::]:80/tcp
            :80-90 | `:80-90`: a wildcard has one TCP or UDP port; write an address before the colon, or list \
                single ports in `frontends`
            [2001:db8::1]:80 | [2001:db8::1]:80/tcp
            2001:db8::1 | 2001:db8::1: the port is missing; write [2001:db8::1]:80
            [::ffff:192.168.56.11]:80 | ::ffff:192.168.56.11 is an IPv4-mapped IPv6 address; write it as 192.168.56.11
            [fe80::1]:80 | fe80::1 is a link-local address and cannot be a virtual IP; use a \
                unicast address of the network that the clients reach
            192.168.56.11:80/icmp | `192.168.56.11:80/icmp`: `icmp` is not a protocol that naru \
                balances; end it with /tcp, /udp or /sctp
            224.0.0.1:80 | 224.0.0.1 is a multicast address and cannot be a virtual IP; use a \
                unicast address of the network that the clients reach",
        ) {
            assert_eq!(describe(text), expected);
        }
    }

    #[test]
    fn endpoint_ips_that_kubernetes_rejects_are_rejected() {
        let refused = "127.0.0.1 0.0.0.0 224.0.0.1 169.254.0.1 ::1 fe80::1 ::ffff:10.244.1.2 x";
        for text in refused.split(' ') {
            assert!(parse_endpoint_ip(text).is_err(), "{text}");
        }
        assert!(parse_endpoint_ip("10.244.1.2").is_ok());
        assert!(parse_endpoint_ip("fd00::2").is_ok());
    }

    #[test]
    fn cidrs_are_normalized_and_invalid_ones_are_rejected() {
        let describe =
            |text| parse_cidr(text).map_or_else(|e| e.to_string(), |net| net.to_string());
        assert_eq!(describe(" 10.1.2.3/8 "), "10.0.0.0/8");
        assert_eq!(describe("2001:db8::1/32"), "2001:db8::/32");
        let refused = |text| format!("`{text}` is not a network; write it as ");
        assert_eq!(describe("10.0.0.1"), refused("10.0.0.1") + "10.0.0.1/32");
        assert_eq!(
            describe("10.0.0.0/33"),
            refused("10.0.0.0/33") + "10.0.0.0/8"
        );
    }
}
