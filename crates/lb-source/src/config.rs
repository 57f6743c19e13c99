//! Parses Naru's own configuration file, for hosts without Kubernetes.
//!
//! ```yaml
//! services:
//!   - name: web                      # optional
//!     frontend: 192.168.56.11:80     # …:53/udp
//!     algorithm: maglev              # or round-robin, the default without `bgp`
//!     maglev_slots: 65537            # optional
//!     session_affinity: 3600         # optional: affinity timeout in seconds
//!     source_ranges: [10.0.0.0/8]    # optional: the allowed client networks
//!     health_check:                  # optional, as are all its fields but the first
//!       check: http:/healthz         # or tcp
//!       interval: 2s
//!       timeout: 1s
//!       rise: 2
//!       fall: 3
//!       port: 8081
//!     mode: dsr                      # optional: direct server return via other naru nodes; or nat
//!     backends:
//!       - 10.0.0.11:8080
//!       - {address: 10.0.0.12:8080, weight: 2, node: nuc02}
//!       - {address: 10.0.0.13:8080, backup: true}  # used while no other backend is left
//! nodes:                             # optional: the naru nodes on the same LAN
//!   nuc02: 192.168.56.102
//! bgp:                               # optional: BGP peers to advertise the VIPs to
//!   asn: 64512
//!   routers:
//!     - {address: 192.168.56.1, asn: 64513, password: ferry, bfd: true}
//!   communities: ['64512:7']         # optional
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{AddrParseError, SocketAddr},
    path::Path,
    sync::Arc,
};

use lb_model::{
    BgpAdvertisementConfig, BgpPeerConfig, DesiredState, HealthCheck, Node, Password,
    RouteAttributes, Service,
};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_saphyr::Spanned;

use super::{
    Diagnostics, LoadResult, SourceLocation, health,
    metallb::bgp_config,
    rules::{self, ValidationError},
    standalone, text, yaml,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigDocument {
    services: Vec<Spanned<ServiceEntry>>,
    #[serde(default)]
    nodes: BTreeMap<String, Spanned<String>>,
    bgp: Option<BgpSection>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BgpSection {
    asn: Spanned<u32>,
    routers: Vec<Spanned<RouterEntry>>,
    #[serde(default)]
    communities: Vec<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterEntry {
    address: String,
    asn: Spanned<u32>,
    password: Option<String>,
    #[serde(default)]
    bfd: bool,
    #[serde(default)]
    multihop: bool,
    vrf: Option<String>,
}

impl BgpSection {
    /// Converts the configuration file's `bgp` section into BGP peers and route advertisement
    /// settings, each keyed by name.
    fn translate(
        &self,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) -> (
        BTreeMap<String, BgpPeerConfig>,
        BTreeMap<String, BgpAdvertisementConfig>,
    ) {
        reporter.ok_or_report(&self.asn, validate_asn(self.asn.value));
        let mut line_by_session = BTreeMap::new();
        let routers = self.routers.iter().filter_map(|entry| {
            let router = &entry.value;
            let text = router.address.trim();
            reporter.ok_or_report(&router.asn, validate_asn(router.asn.value));
            let password = router.password.clone().and_then(|password| {
                let subject = format!("the password of router {text}");
                let password = Password::new(password)
                    .map_err(|error| bgp_config::describe_invalid_password(&subject, error));
                reporter.ok_or_report(entry, password)
            });
            let address = reporter.ok_or_report(entry, parse_router_address(text))?;
            let session = (address, &router.vrf);
            if let Some(line) = line_by_session.insert(session, entry.referenced.line()) {
                let message = format!("router {text} is already named in line {line}");
                let error = ValidationError::new(message, "name it once");
                return reporter.ok_or_report(entry, Err(error));
            }
            let peer = BgpPeerConfig {
                password,
                bfd: router.bfd.then_some(bgp_config::DEFAULT_BFD_PROFILE),
                multihop: router.multihop,
                vrf: router.vrf.clone(),
                ..bgp_config::peer_with_defaults(address, router.asn.value, self.asn.value)
            };
            let name = match &router.vrf {
                Some(vrf) => format!("{text} vrf {vrf}"),
                None => text.to_owned(),
            };
            Some((name, peer))
        });
        let routers = routers.collect();
        let communities = self.communities.iter().filter_map(|entry| {
            let community = bgp_config::parse_community(&entry.value).ok_or_else(|| {
                let what = format!("`{}` is not a community", entry.value);
                ValidationError::new(what, "write it as 64512:7, or large:64512:1:2")
            });
            reporter.ok_or_report(entry, community)
        });
        let settings = BgpAdvertisementConfig {
            covers_addresses_outside_pools: true,
            aggregation_lengths: [32, 128],
            attributes: RouteAttributes {
                communities: communities.collect(),
                ..RouteAttributes::default()
            },
            ..BgpAdvertisementConfig::default()
        };
        (routers, BTreeMap::from([("bgp".to_owned(), settings)]))
    }
}

/// Parses a router's IP address, which may have a port.
fn parse_router_address(text: &str) -> Result<SocketAddr, ValidationError> {
    let address = text.parse();
    let address = address.or_else(|_| Ok(SocketAddr::new(text.parse()?, bgp_config::BGP_PORT)));
    let address = address.map_err(|_: AddrParseError| {
        let what = format!("`{text}` is not an address of a router");
        ValidationError::new(what, "write it as 192.168.56.1, or 192.168.56.1:179")
    })?;
    bgp_config::validate_router_ip(address.ip())?;
    rules::validate_port(address.port().into())?;
    Ok(address)
}

/// Rejects AS number 0, which RFC 7607 forbids in an OPEN message.
fn validate_asn(asn: u32) -> Result<u32, ValidationError> {
    match asn {
        0 => Err(ValidationError::new(
            "asn 0 is reserved",
            "use a number from 1 to 4294967295; 64512 to 65534 are for private use",
        )),
        _ => Ok(asn),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServiceEntry {
    name: Option<String>,
    frontend: Spanned<String>,
    algorithm: Option<Spanned<String>>,
    maglev_slots: Option<Spanned<u32>>,
    session_affinity: Option<Spanned<i64>>,
    #[serde(default)]
    source_ranges: Vec<Spanned<String>>,
    #[serde(alias = "healthCheck")]
    health_check: Option<HealthCheckEntry>,
    #[serde(rename = "mode")]
    forwarding_mode: Option<Spanned<String>>,
    snat_source: Option<Spanned<String>>,
    backends: Vec<Spanned<BackendEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HealthCheckEntry {
    check: Spanned<String>,
    interval: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    rise: Option<Spanned<u32>>,
    fall: Option<Spanned<u32>>,
    port: Option<Spanned<u32>>,
}

/// Records the validation errors of one entry of the configuration file, such as a service, with
/// their line numbers.
struct ConfigEntryDiagnostics<'a> {
    file: &'a Arc<str>,
    object_name: &'a str,
    diagnostics: &'a mut Diagnostics,
}

impl ConfigEntryDiagnostics<'_> {
    fn ok_or_report<T, R>(
        &mut self,
        spanned: &Spanned<T>,
        result: Result<R, ValidationError>,
    ) -> Option<R> {
        let origin = SourceLocation::at_line(self.file, spanned.referenced.line());
        self.diagnostics
            .reporter_for(&origin, self.object_name)
            .ok_or_report(result)
    }
}

impl HealthCheckEntry {
    fn translate(&self, frontend: &str, reporter: &mut ConfigEntryDiagnostics<'_>) -> HealthCheck {
        let mut check = HealthCheck::default();
        let probe =
            reporter.ok_or_report(&self.check, health::parse_health_probe(&self.check.value));
        check.probe = probe.unwrap_or_default();
        for (key, text) in [("interval", &self.interval), ("timeout", &self.timeout)] {
            if let Some(text) = text {
                reporter.ok_or_report(
                    text,
                    health::set_health_check_option(&mut check, key, &text.value),
                );
            }
        }
        let numbers = [
            ("rise", &self.rise),
            ("fall", &self.fall),
            ("port", &self.port),
        ];
        for (key, number) in numbers {
            if let Some(number) = number {
                reporter.ok_or_report(
                    number,
                    health::set_health_check_option(&mut check, key, &number.value.to_string()),
                );
            }
        }
        if let Ok(frontend) = rules::parse_frontend(frontend) {
            reporter.ok_or_report(
                &self.check,
                health::require_tcp_port_for_health_check(&check, frontend.protocol),
            );
        }
        check
    }
}

/// A backend in the configuration file: either `10.0.0.11:8080`, or a YAML mapping with the address
/// and options.
#[derive(Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
struct BackendEntry {
    address: String,
    #[serde(default = "default_backend_weight")]
    weight: u32,
    node: Option<String>,
    #[serde(default)]
    backup: bool,
}

fn default_backend_weight() -> u32 {
    1
}

// An untagged enum would report every error as "matches no variant".
impl<'de> Deserialize<'de> for BackendEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BackendVisitor;

        impl<'de> Visitor<'de> for BackendVisitor {
            type Value = BackendEntry;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("10.0.0.11:8080, or a mapping with address and weight")
            }

            fn visit_str<E: de::Error>(self, address: &str) -> Result<BackendEntry, E> {
                Ok(BackendEntry {
                    address: address.to_owned(),
                    weight: 1,
                    node: None,
                    backup: false,
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<BackendEntry, A::Error> {
                BackendEntry::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_any(BackendVisitor)
    }
}

/// Loads and validates the configuration file at `path`.
pub fn load(path: &Path) -> LoadResult {
    let file = path.display().to_string();
    match text::read_text_file(path) {
        Ok(text) => parse_config(&file, &text),
        Err(error) => {
            let mut diagnostics = Diagnostics::default();
            diagnostics.add_problem(
                &SourceLocation::whole_file(&file),
                "",
                format!("the file cannot be read: {error}"),
                "name a text file that exists and that naru may read",
            );
            diagnostics.into_result(DesiredState::default())
        }
    }
}

fn parse_config(file: &str, text: &str) -> LoadResult {
    let mut diagnostics = Diagnostics::default();
    let file: Arc<str> = Arc::from(file);
    let parsed: ConfigDocument = match yaml::parse_quoting_input_in_errors(text, 1) {
        Ok(parsed) => parsed,
        Err(error) => {
            let origin = SourceLocation::at_line(&file, error.line.unwrap_or(0));
            let remedy = error.remedy.as_deref().unwrap_or(
                "below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`",
            );
            diagnostics.add_problem(&origin, "", error.message, remedy);
            return diagnostics.into_result(DesiredState::default());
        }
    };
    let nodes = parsed.nodes.into_iter().filter_map(|(name, address)| {
        let ip = address.value.trim().parse().map_err(|_| {
            let what = format!("`{}` is not an IP address", address.value);
            ValidationError::new(
                what,
                "write this node's own address on the LAN, such as 192.168.56.102",
            )
        });
        let mut reporter = ConfigEntryDiagnostics {
            file: &file,
            object_name: &format!("node {name}"),
            diagnostics: &mut diagnostics,
        };
        let node = Node {
            addresses: BTreeSet::from([reporter.ok_or_report(&address, ip)?]),
            ..Node::default()
        };
        Some((name, node))
    });
    let nodes = nodes.collect();
    let services = parsed.services.into_iter();
    let entries = services.filter_map(|service| parse_service(&file, service, &mut diagnostics));
    let entries = entries.collect();
    let (routers, routes) = match &parsed.bgp {
        Some(bgp) => bgp.translate(&mut ConfigEntryDiagnostics {
            file: &file,
            object_name: "bgp",
            diagnostics: &mut diagnostics,
        }),
        None => Default::default(),
    };
    let mut loaded = standalone::build_desired_state(entries, nodes, diagnostics)?;
    (loaded.desired.bgp_peers, loaded.desired.bgp_advertisements) = (routers, routes);
    Ok(loaded)
}

/// Parses one service of the file. Returns `None` if its frontend is invalid.
fn parse_service(
    file: &Arc<str>,
    service: Spanned<ServiceEntry>,
    diagnostics: &mut Diagnostics,
) -> Option<standalone::ServiceDefinition> {
    let origin = SourceLocation::at_line(file, service.referenced.line());
    let service = service.value;
    let name = service.name.as_ref().unwrap_or(&service.frontend.value);
    let reporter = &mut ConfigEntryDiagnostics {
        file,
        object_name: &format!("service {name}"),
        diagnostics,
    };
    let mut parsed = Service::default();
    if let Some(field) = &service.algorithm {
        let algorithm = reporter.ok_or_report(field, rules::parse_algorithm(&field.value));
        parsed.algorithm = algorithm.unwrap_or_default();
        parsed.set_by_user.algorithm_is_set = true;
    }
    if let Some(field) = &service.forwarding_mode {
        let mode = reporter.ok_or_report(field, rules::parse_forwarding_mode(&field.value));
        parsed.remote_forwarding_mode = mode.unwrap_or(parsed.remote_forwarding_mode);
        parsed.set_by_user.forwarding_mode_is_set = true;
    }
    if let Some(field) = &service.snat_source {
        parsed.snat_source = reporter.ok_or_report(field, rules::parse_snat_source(&field.value));
    }
    if let Some(field) = &service.maglev_slots {
        let slots = reporter.ok_or_report(field, rules::validate_maglev_table_size(field.value));
        parsed.maglev_slots = slots.unwrap_or(parsed.maglev_slots);
    }
    if let Some(field) = &service.session_affinity {
        parsed.affinity_timeout =
            reporter.ok_or_report(field, rules::validate_affinity_timeout(field.value));
    }
    let ranges = service.source_ranges.iter();
    let ranges =
        ranges.filter_map(|range| reporter.ok_or_report(range, rules::parse_cidr(&range.value)));
    parsed.source_ranges = rules::normalize_cidrs(ranges.collect());
    let check = service.health_check.as_ref();
    parsed.health_check = check.map(|check| check.translate(&service.frontend.value, reporter));
    let backends = service.backends.iter().filter_map(|entry| {
        let backend = &entry.value;
        let weight = rules::parse_weight(&backend.weight.to_string());
        let addr = rules::parse_backend(&backend.address);
        let (addr, weight) =
            reporter.ok_or_report(entry, addr.and_then(|addr| Ok((addr, weight?))))?;
        let endpoint = standalone::new_endpoint(weight, backend.backup, backend.node.clone());
        Some((
            SourceLocation::at_line(file, entry.referenced.line()),
            addr,
            endpoint,
        ))
    });
    let backends = backends.collect();
    if service
        .name
        .as_ref()
        .is_some_and(|name| name.trim().is_empty())
    {
        let error = ValidationError::new("its name is empty", "write one, or leave it out");
        reporter.ok_or_report(&service.frontend, Err::<(), _>(error));
    }
    Some(standalone::ServiceDefinition {
        origin,
        frontend: reporter.ok_or_report(
            &service.frontend,
            rules::parse_frontend(&service.frontend.value),
        )?,
        name: service.name,
        settings: parsed,
        backends,
    })
}

#[cfg(test)]
mod tests {
    use lb_common::Algorithm;
    use lb_model::EndpointCondition;

    use super::*;

    #[test]
    fn the_example_in_the_module_documentation_parses() {
        let example: String = include_str!("config.rs")
            .lines()
            .skip_while(|line| *line != "//! ```yaml")
            .skip(1)
            .take_while(|line| *line != "//! ```")
            .map(|line| format!("{}\n", line.trim_start_matches("//! ")))
            .collect();
        let loaded = parse_config("naru.yaml", &example).expect("valid");
        let (name, service) = loaded.desired.services.iter().next().expect("one");
        assert_eq!(name.0, "-/web:80");
        assert_eq!(service.algorithm, Algorithm::Maglev);
        let weights: Vec<_> = service.endpoints.values().map(|e| e.weight).collect();
        assert_eq!(weights, [1, 2, 1]);
        let backup = service
            .endpoints
            .values()
            .map(|e| e.condition == EndpointCondition::Backup);
        assert_eq!(backup.collect::<Vec<_>>(), [false, false, true]);
        let check = service.health_check.as_ref().map(ToString::to_string);
        assert_eq!(
            check.as_deref(),
            Some("http:/healthz port=8081 interval=2000ms timeout=1000ms rise=2 fall=3")
        );
        assert_eq!(
            service.affinity_timeout.map(|ttl| ttl.as_secs()),
            Some(3600)
        );
        assert_eq!(service.source_ranges, ["10.0.0.0/8".parse().expect("net")]);
        let (router, route) = (
            &loaded.desired.bgp_peers["192.168.56.1"],
            &loaded.desired.bgp_advertisements["bgp"],
        );
        assert!(
            router.address.port() == 179
                && router.bfd.is_some()
                && route.covers_addresses_outside_pools
        );
    }

    #[test]
    fn every_error_is_reported_with_its_line_number() {
        let text = "\
services:
  - frontend: 192.168.56.11:80
    session_affinity: 0
    source_ranges: [10.0.0.1]
    algorithm: fastest
    backends:
      - 10.0.0.11
      - {address: 10.0.0.12:8080, weight: 2000}
  - frontend: 192.168.56.11:53/udp
    maglev_slots: 100
    healthCheck:
      check: tcp
      fall: 0
    backends: [192.168.56.11:53]
  - frontend: 192.168.56.11:80
    backends: []
";
        let error = parse_config("naru.yaml", text).expect_err("refused");
        insta::assert_snapshot!(error, @r"
        naru.yaml:3: service 192.168.56.11:80: an affinity of 0 seconds is out of range; use a number from 1 to 86400
        naru.yaml:4: service 192.168.56.11:80: `10.0.0.1` is not a network; write it as 10.0.0.1/32
        naru.yaml:5: service 192.168.56.11:80: `fastest` is not an algorithm; write round-robin or maglev
        naru.yaml:7: service 192.168.56.11:80: 10.0.0.11: the port is missing; write 10.0.0.11:8080
        naru.yaml:8: service 192.168.56.11:80: `2000` is not a weight; use a number from 0 (takes no new flows) to 1000
        naru.yaml:10: service 192.168.56.11:53/udp: 100 is not a valid size of a Maglev table; use one of 1021, 4093, 16381, 65537
        naru.yaml:12: service 192.168.56.11:53/udp: a health check of udp endpoints needs a TCP port; add port=NUMBER
        naru.yaml:13: service 192.168.56.11:53/udp: `0` is not a number of checks; use a number from 1 to 100
        naru.yaml:14: service 192.168.56.11:53/udp: endpoint 192.168.56.11:53 is the service's own frontend, so packets would loop; give the endpoint another address or port
        naru.yaml:15: service 192.168.56.11:80/tcp: this frontend is already taken at naru.yaml:2; give one of the two another address or port
        ");
    }

    #[test]
    fn an_empty_file_is_rejected_but_an_empty_service_list_is_valid() {
        // A writer that truncates the file first leaves it empty for a moment.
        for text in ["", "\n", "# all gone\n"] {
            assert!(parse_config("naru.yaml", text).is_err(), "{text:?}");
        }
        let empty = parse_config("naru.yaml", "services: []\n").expect("valid");
        assert!(empty.desired.services.is_empty());
    }

    #[test]
    fn an_unknown_field_is_rejected_with_a_suggestion() {
        let text = "services:\n- frontend: 192.168.56.11:80\n  backend: []\n  backends: []\n";
        let error = parse_config("naru.yaml", text)
            .expect_err("refused")
            .to_string();
        insta::assert_snapshot!(error, @"naru.yaml:3: unknown field `backend` (did you mean `backends`?), in `backend: []`; below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`");
        let text = "services:\n- frontend: 192.168.56.11:80\n  backends:\n  - {adress: x}\n";
        let error = parse_config("naru.yaml", text)
            .expect_err("refused")
            .to_string();
        insta::assert_snapshot!(error, @"naru.yaml:4: unknown field `adress` (did you mean `address`?), in `- {adress: x}`; below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`");
    }

    #[test]
    fn bgp_settings_with_which_no_session_can_come_up_are_rejected() {
        let text = format!(
            "services: []
bgp:
  asn: 0
  routers:
    - {{address: 10.0.0.1, asn: 0}}
    - {{address: 0.0.0.0, asn: 1}}
    - {{address: '[::]:179', asn: 1}}
    - {{address: '10.0.0.2:0', asn: 1}}
    - {{address: '10.0.0.1:179', asn: 1}}
    - {{address: 10.0.0.1, asn: 1, vrf: red, password: {longest}}}
    - {{address: '10.0.0.1:1790', asn: 1, password: {longest}x}}
    - {{address: 'fd00::1', asn: 1, password: ''}}
    - {{address: 'fd00:0::1', asn: 1}}
",
            longest = "é".repeat(40)
        );
        let error = parse_config("naru.yaml", &text).expect_err("refused");
        insta::assert_snapshot!(error, @r"
        naru.yaml:3: bgp: asn 0 is reserved; use a number from 1 to 4294967295; 64512 to 65534 are for private use
        naru.yaml:5: bgp: asn 0 is reserved; use a number from 1 to 4294967295; 64512 to 65534 are for private use
        naru.yaml:6: bgp: 0.0.0.0 is not the address of a single host; write the router's own address
        naru.yaml:7: bgp: :: is not the address of a single host; write the router's own address
        naru.yaml:8: bgp: port 0 does not exist; use a port from 1 to 65535
        naru.yaml:9: bgp: router 10.0.0.1:179 is already named in line 5; name it once
        naru.yaml:11: bgp: the password of router 10.0.0.1:1790 is too long for TCP MD5; use 1 to 80 bytes
        naru.yaml:12: bgp: the password of router fd00::1 is empty; use 1 to 80 bytes
        naru.yaml:13: bgp: router fd00:0::1 is already named in line 12; name it once
        ");
    }

    #[test]
    fn an_unquoted_ipv6_address_with_a_port_gets_the_advice_to_quote_it() {
        for (service, address) in [
            ("frontend: [fd00::11]:80\n  backends: []", "[fd00::11]:80"),
            (
                "{frontend: [fd00::11]:53/udp, backends: []}",
                "[fd00::11]:53/udp",
            ),
            (
                "frontend: '[fd00::11]:80'\n  backends:\n  - [fd00::2]:80",
                "[fd00::2]:80",
            ),
            (
                "{frontend: '[fd00::11]:80', backends: [[fd00::2]:80]}",
                "[fd00::2]:80",
            ),
        ] {
            let error = parse_config("naru.yaml", &format!("services:\n- {service}\n"));
            let error = error.expect_err(service).to_string();
            assert!(
                error.ends_with(&format!("; quote it: \"{address}\"")),
                "{error}"
            );
        }
    }

    #[test]
    fn no_error_repeats_a_password() {
        for router in [
            "{address: 10.0.0.1, asn: 2, password: s3cret, bdf: true}",
            "{address: 10.0.0.1, password: s3cret}",
            "{address: 10.0.0.1, asn: 2, pasword: s3cret}",
            "{address: 10.0.0.1, asn: 2, key: s3cret}",
            "{address: 10.0.0.1, asn: 2, password:s3cret}",
            "{address: 10.0.0.1, asn: 2, password s3cret}",
            "{address: 10.0.0.1, asn: 2, password: my,s3cret}",
            "{address: 10.0.0.1, asn: 2, password: *s3cret}",
            "{address: 10.0.0.1, asn: 2, password: [s3cret]}",
            "{address: 10.0.0.1, asn: 2, password: \"s3cret}",
            "{address: 10.0.0.1, asn: 2, password: s3cret, password: s3cret}",
            "10.0.0.1 password s3cret",
        ] {
            let text = format!("services: []\nbgp:\n  asn: 1\n  routers:\n  - {router}\n");
            let error = parse_config("naru.yaml", &text)
                .expect_err(router)
                .to_string();
            assert!(
                error.starts_with("naru.yaml:") && !error.contains("s3cret"),
                "{error}"
            );
        }
    }

    #[test]
    fn one_anchor_may_be_used_by_hundreds_of_services() {
        let mut text =
            "services:\n- &first {frontend: 10.1.0.1:1, backends: [10.0.0.1:80]}\n".to_owned();
        text.extend((2..=300).map(|port| format!("- {{<<: *first, frontend: 10.1.0.1:{port}}}\n")));
        let loaded = parse_config("naru.yaml", &text).expect("valid");
        assert_eq!(loaded.desired.services.len(), 300);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_config_text_does_not_panic_the_parser(text in "(services|frontend|backends|[ \n:\\-\\[\\]{}&*!a-z0-9./])*") {
            let _ = parse_config("naru.yaml", &text);
        }
    }
}
