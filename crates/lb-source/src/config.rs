//! A configuration file for plain Linux.
//!
//! ```yaml
//! services:
//!   - name: web                      # optional
//!     frontend: 192.168.56.11:80     # …:53/udp
//!     algorithm: maglev              # or round-robin, the default without `bgp`
//!     maglev_slots: 65537            # optional
//!     session_affinity: 3600         # optional: seconds that a client keeps its backend
//!     source_ranges: [10.0.0.0/8]    # optional: the networks that may use it
//!     health_check:                  # optional, as are all its fields but the first
//!       check: http:/healthz         # or tcp
//!       interval: 2s
//!       timeout: 1s
//!       rise: 2
//!       fall: 3
//!       port: 8081
//!     mode: dsr                      # optional: hand over to nodes that run naru too; or nat
//!     backends:
//!       - 10.0.0.11:8080
//!       - {address: 10.0.0.12:8080, weight: 2, node: nuc02}
//!       - {address: 10.0.0.13:8080, backup: true}  # used while no other backend is left
//! nodes:                             # optional: who they are, on the same LAN
//!   nuc02: 192.168.56.102
//! bgp:                               # optional: routers that learn the addresses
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
    Desired, HealthCheck, Node, Password, RouteAdvertisement, RouteAttributes, Router, Service,
};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_saphyr::Spanned;

use super::{
    Findings, Origin, Outcome, health,
    metallb::bgp_config,
    rules::{self, Objection},
    standalone, text, yaml,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    services: Vec<Spanned<ServiceEntry>>,
    #[serde(default)]
    nodes: BTreeMap<String, Spanned<String>>,
    bgp: Option<BgpEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BgpEntry {
    asn: u32,
    routers: Vec<Spanned<RouterEntry>>,
    #[serde(default)]
    communities: Vec<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterEntry {
    address: String,
    asn: u32,
    password: Option<String>,
    #[serde(default)]
    bfd: bool,
    #[serde(default)]
    multihop: bool,
    vrf: Option<String>,
}

impl BgpEntry {
    /// Whom nodes speak to, and what they tell.
    fn read(
        &self,
        lines: &mut Lines<'_>,
    ) -> (
        BTreeMap<String, Router>,
        BTreeMap<String, RouteAdvertisement>,
    ) {
        let routers = self.routers.iter().filter_map(|entry| {
            let router = &entry.value;
            let text = router.address.trim();
            let address = text.parse();
            let address = address.or_else(|_| Ok(SocketAddr::new(text.parse()?, bgp_config::PORT)));
            let address = address.map_err(|_: AddrParseError| {
                let what = format!("`{text}` is not an address of a router");
                Objection::new(what, "write it as 192.168.56.1, or 192.168.56.1:179")
            });
            let read = Router {
                password: router.password.clone().map(Password),
                detection: router.bfd.then_some(bgp_config::DETECTION),
                multihop: router.multihop,
                vrf: router.vrf.clone(),
                ..bgp_config::plain(lines.read(entry, address)?, router.asn, self.asn)
            };
            let name = match &router.vrf {
                Some(vrf) => format!("{text} vrf {vrf}"),
                None => text.to_owned(),
            };
            Some((name, read))
        });
        let routers = routers.collect();
        let communities = self.communities.iter().filter_map(|it| {
            let community = bgp_config::community(&it.value).ok_or_else(|| {
                let what = format!("`{}` is not a community", it.value);
                Objection::new(what, "write it as 64512:7, or large:64512:1:2")
            });
            lines.read(it, community)
        });
        let told = RouteAdvertisement {
            unpooled: true,
            lengths: [32, 128],
            attributes: RouteAttributes {
                communities: communities.collect(),
                ..RouteAttributes::default()
            },
            ..RouteAdvertisement::default()
        };
        (routers, BTreeMap::from([("bgp".to_owned(), told)]))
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
    health_check: Option<HealthEntry>,
    mode: Option<Spanned<String>>,
    backends: Vec<Spanned<BackendEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HealthEntry {
    check: Spanned<String>,
    interval: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    rise: Option<Spanned<u32>>,
    fall: Option<Spanned<u32>>,
    port: Option<Spanned<u32>>,
}

/// What is read of one object of the file: mistakes are told with their lines.
struct Lines<'a> {
    file: &'a Arc<str>,
    object: &'a str,
    findings: &'a mut Findings,
}

impl Lines<'_> {
    fn read<T, R>(&mut self, at: &Spanned<T>, read: Result<R, Objection>) -> Option<R> {
        let origin = Origin::line(self.file, at.referenced.line());
        self.findings.about(&origin, self.object).read(read)
    }
}

impl HealthEntry {
    fn read(&self, frontend: &str, lines: &mut Lines<'_>) -> HealthCheck {
        let mut check = HealthCheck::default();
        let probe = lines.read(&self.check, health::probe(&self.check.value));
        check.probe = probe.unwrap_or_default();
        for (key, text) in [("interval", &self.interval), ("timeout", &self.timeout)] {
            if let Some(it) = text {
                lines.read(it, health::set(&mut check, key, &it.value));
            }
        }
        let numbers = [
            ("rise", &self.rise),
            ("fall", &self.fall),
            ("port", &self.port),
        ];
        for (key, number) in numbers {
            if let Some(it) = number {
                lines.read(it, health::set(&mut check, key, &it.value.to_string()));
            }
        }
        if let Ok(frontend) = rules::frontend(frontend) {
            lines.read(&self.check, health::fits(&check, frontend.protocol));
        }
        check
    }
}

/// `10.0.0.11:8080`, or a mapping with a weight.
#[derive(Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
struct BackendEntry {
    address: String,
    #[serde(default = "one")]
    weight: u32,
    node: Option<String>,
    #[serde(default)]
    backup: bool,
}

fn one() -> u32 {
    1
}

// An untagged enum would answer every mistake with "matches no variant".
impl<'de> Deserialize<'de> for BackendEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;

        impl<'de> Visitor<'de> for Either {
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

        deserializer.deserialize_any(Either)
    }
}

/// Reads the file.
pub fn load(path: &Path) -> Outcome {
    let file = path.display().to_string();
    match text::contents(path) {
        Ok(text) => read(&file, &text),
        Err(error) => {
            let mut findings = Findings::default();
            findings.problem(
                &Origin::file(&file),
                "",
                format!("the file cannot be read: {error}"),
                "name a text file that exists and that naru may read",
            );
            findings.outcome(Desired::default())
        }
    }
}

fn read(file: &str, text: &str) -> Outcome {
    let mut findings = Findings::default();
    let file: Arc<str> = Arc::from(file);
    let parsed: File = match yaml::parse_public(text, 1) {
        Ok(parsed) => parsed,
        Err(error) => {
            let origin = Origin::line(&file, error.line.unwrap_or(0));
            let remedy = "below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`";
            findings.problem(&origin, "", error.what, remedy);
            return findings.outcome(Desired::default());
        }
    };
    let nodes = parsed.nodes.into_iter().filter_map(|(name, address)| {
        let ip = address.value.trim().parse().map_err(|_| {
            let what = format!("`{}` is not an IP address", address.value);
            Objection::new(
                what,
                "write this node's own address on the LAN, such as 192.168.56.102",
            )
        });
        let mut lines = Lines {
            file: &file,
            object: &format!("node {name}"),
            findings: &mut findings,
        };
        let node = Node {
            addresses: BTreeSet::from([lines.read(&address, ip)?]),
            ..Node::default()
        };
        Some((name, node))
    });
    let nodes = nodes.collect();
    let services = parsed.services.into_iter();
    let entries = services.filter_map(|service| entry(&file, service, &mut findings));
    let entries = entries.collect();
    let (routers, routes) = match &parsed.bgp {
        Some(bgp) => bgp.read(&mut Lines {
            file: &file,
            object: "bgp",
            findings: &mut findings,
        }),
        None => Default::default(),
    };
    let mut loaded = standalone::translate(entries, nodes, findings)?;
    (loaded.desired.routers, loaded.desired.routes) = (routers, routes);
    Ok(loaded)
}

/// One service of the file; `None` where its frontend is invalid.
fn entry(
    file: &Arc<str>,
    service: Spanned<ServiceEntry>,
    findings: &mut Findings,
) -> Option<standalone::Entry> {
    let origin = Origin::line(file, service.referenced.line());
    let service = service.value;
    let name = service.name.as_ref().unwrap_or(&service.frontend.value);
    let lines = &mut Lines {
        file,
        object: &format!("service {name}"),
        findings,
    };
    let mut read = Service::default();
    if let Some(it) = &service.algorithm {
        let algorithm = lines.read(it, rules::algorithm(&it.value));
        read.algorithm = algorithm.unwrap_or_default();
        read.chosen.algorithm = true;
    }
    if let Some(it) = &service.mode {
        let mode = lines.read(it, rules::mode(&it.value));
        read.elsewhere = mode.unwrap_or(read.elsewhere);
        read.chosen.mode = true;
    }
    if let Some(it) = &service.maglev_slots {
        let slots = lines.read(it, rules::maglev_slots(it.value));
        read.maglev_slots = slots.unwrap_or(read.maglev_slots);
    }
    if let Some(it) = &service.session_affinity {
        read.affinity = lines.read(it, rules::affinity(it.value));
    }
    let ranges = service.source_ranges.iter();
    let ranges = ranges.filter_map(|it| lines.read(it, rules::network(&it.value)));
    read.source_ranges = rules::networks(ranges.collect());
    let check = service.health_check.as_ref();
    read.health_check = check.map(|it| it.read(&service.frontend.value, lines));
    let backends = service.backends.iter().filter_map(|it| {
        let backend = &it.value;
        let weight = rules::weight(&backend.weight.to_string());
        let addr = rules::backend(&backend.address);
        let (addr, weight) = lines.read(it, addr.and_then(|addr| Ok((addr, weight?))))?;
        let endpoint = standalone::endpoint(weight, backend.backup, backend.node.clone());
        Some((Origin::line(file, it.referenced.line()), addr, endpoint))
    });
    let backends = backends.collect();
    if service.name.as_ref().is_some_and(|it| it.trim().is_empty()) {
        let objection = Objection::new("its name is empty", "write one, or leave it out");
        lines.read(&service.frontend, Err::<(), _>(objection));
    }
    Some(standalone::Entry {
        origin,
        frontend: lines.read(&service.frontend, rules::frontend(&service.frontend.value))?,
        name: service.name,
        service: read,
        backends,
    })
}

#[cfg(test)]
mod tests {
    use lb_common::Algorithm;
    use lb_model::Condition;

    use super::*;

    #[test]
    fn the_example_of_the_documentation_is_read() {
        let example: String = include_str!("config.rs")
            .lines()
            .skip_while(|line| *line != "//! ```yaml")
            .skip(1)
            .take_while(|line| *line != "//! ```")
            .map(|line| format!("{}\n", line.trim_start_matches("//! ")))
            .collect();
        let loaded = read("naru.yaml", &example).expect("valid");
        let (name, service) = loaded.desired.services.iter().next().expect("one");
        assert_eq!(name.0, "-/web:80");
        assert_eq!(service.algorithm, Algorithm::Maglev);
        let weights: Vec<_> = service.endpoints.values().map(|e| e.weight).collect();
        assert_eq!(weights, [1, 2, 1]);
        let backup = service
            .endpoints
            .values()
            .map(|e| e.condition == Condition::Backup);
        assert_eq!(backup.collect::<Vec<_>>(), [false, false, true]);
        let check = service.health_check.as_ref().map(ToString::to_string);
        assert_eq!(
            check.as_deref(),
            Some("http:/healthz port=8081 interval=2000ms timeout=1000ms rise=2 fall=3")
        );
        assert_eq!(service.affinity.map(|it| it.as_secs()), Some(3600));
        assert_eq!(service.source_ranges, ["10.0.0.0/8".parse().expect("net")]);
        let (router, told) = (
            &loaded.desired.routers["192.168.56.1"],
            &loaded.desired.routes["bgp"],
        );
        assert!(router.address.port() == 179 && router.detection.is_some() && told.unpooled);
    }

    #[test]
    fn every_mistake_is_named_with_its_line() {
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
        let error = read("naru.yaml", text).expect_err("refused");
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
    fn an_emptied_file_is_no_file_without_services() {
        // As a writer leaves it for a moment that truncates first.
        for text in ["", "\n", "# all gone\n"] {
            assert!(read("naru.yaml", text).is_err(), "{text:?}");
        }
        let empty = read("naru.yaml", "services: []\n").expect("valid");
        assert!(empty.desired.services.is_empty());
    }

    #[test]
    fn an_unknown_field_is_refused() {
        let text = "services:\n- frontend: 192.168.56.11:80\n  backend: []\n  backends: []\n";
        let error = read("naru.yaml", text).expect_err("refused").to_string();
        insta::assert_snapshot!(error, @"naru.yaml:3: unknown field `backend` (did you mean `backends`?), in `backend: []`; below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`");
        let text = "services:\n- frontend: 192.168.56.11:80\n  backends:\n  - {adress: x}\n";
        let error = read("naru.yaml", text).expect_err("refused").to_string();
        insta::assert_snapshot!(error, @"naru.yaml:4: unknown field `adress` (did you mean `address`?), in `- {adress: x}`; below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`");
    }

    proptest::proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "(services|frontend|backends|[ \n:\\-\\[\\]{}&*!a-z0-9./])*") {
            let _ = read("naru.yaml", &text);
        }
    }
}
