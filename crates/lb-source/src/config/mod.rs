//! Parses Naru's own configuration file, for hosts without Kubernetes.
//!
//! ```yaml
//! services:
//!   - name: web                      # optional
//!     frontend: 192.168.56.11:80     # …:53/udp
//!     algorithm: maglev              # or least-connections, or round-robin, the default without `bgp`
//!     slow_start: 30s                # optional: the time for a new backend to reach its weight
//!     maglev_slots: 65537            # optional
//!     session_affinity: 1h           # optional: the affinity timeout
//!     source_ranges: [10.0.0.0/8]    # optional: the allowed client networks
//!     health_check:                  # optional, as are all its fields but the first
//!       check: http:/healthz         # or tcp
//!       interval: 2s
//!       timeout: 1s
//!       rise: 2
//!       fall: 3
//!       port: 8081
//!     mode: dsr                      # optional: direct server return via other naru nodes; or nat
//!     gone_flows: leave              # optional: the connections of a removed backend may finish
//!     backends:
//!       - 10.0.0.11:8080
//!       - {address: 10.0.0.12:8080, weight: 2, node: nuc02}
//!       - {address: 10.0.0.13:8080, backup: true}  # used while no other backend is left
//!       - {address: 10.0.0.14:8080, backup_order: 2}  # used while that one is gone too
//! floating_addresses:                # optional: addresses that one host at a time has
//!   - addresses: [192.168.56.12, 'fd00::12']
//!     interface: eth0                # optional: for addresses outside the host's subnets
//!     priority: {nuc01: 2, nuc02: 1} # optional; or a number, which is this host's priority
//!     health_checks:                 # optional: checks of this host
//!       - {check: tcp, port: 5432}
//! nodes:                             # optional: the naru nodes on the same LAN
//!   nuc02: 192.168.56.102
//! bgp:                               # optional: BGP peers to advertise the VIPs to
//!   asn: 64512
//!   routers:
//!     - {address: 192.168.56.1, asn: 64513, password: ferry, bfd: true}
//!   communities: ['64512:7']         # optional
//! ```

mod bgp;
mod diagnostics;
mod floating;
mod health_check;
mod list;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    sync::Arc,
};

use lb_model::{DesiredState, Node};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use self::{
    bgp::BgpSection,
    diagnostics::ConfigEntryDiagnostics,
    floating::{FloatingEntry, parse_floating_groups},
    list::List,
    service::{ServiceEntry, parse_service},
};
use crate::{
    Diagnostics, LoadResult, RejectedSource, SourceLocation, rules::ValidationError, standalone,
    text, wildcard, yaml,
};

const SERVICE_EXAMPLE: &str =
    "below `services:` write `- {frontend: 192.168.56.11:80, backends: [10.0.0.11:8080]}`";
const FLOATING_EXAMPLE: &str = "below `floating_addresses:` write `- {addresses: [192.168.56.11], \
                                priority: 100, health_checks: [{check: tcp, port: 80}]}`";
const TAG_REMEDY: &str =
    "quote a value that starts with !, as in `[/usr/bin/test, '!', -e, /run/stop]`";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigDocument {
    #[serde(default, deserialize_with = "deserialize_some_if_key_present")]
    services: Option<List<ServiceEntry>>,
    floating_addresses: Option<List<FloatingEntry>>,
    #[serde(default)]
    nodes: BTreeMap<String, Spanned<String>>,
    bgp: Option<BgpSection>,
}

/// Deserializes an optional field as `Some` whenever its key is present. By default, serde would treat a
/// key without a value like a missing key.
fn deserialize_some_if_key_present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Returns a hint with an example of correct syntax, for an error in `line` of the configuration file
/// `text`. The example shows `floating_addresses` if the line is in that section, and `services` otherwise.
fn suggest_section_syntax(text: &str, line: u64) -> &'static str {
    let lines_up_to_error = text.lines().zip(1..=line).map(|(text, _)| text);
    let section_starts = lines_up_to_error.filter(|text| text.starts_with(char::is_alphabetic));
    match section_starts.last() {
        Some(start) if start.starts_with("floating") => FLOATING_EXAMPLE,
        _ => SERVICE_EXAMPLE,
    }
}

/// Loads and validates the configuration file at `path`.
pub fn load(path: &Path) -> LoadResult {
    parse_config(&path.display().to_string(), &read_config(path)?)
}

pub(crate) fn read_config(path: &Path) -> Result<String, RejectedSource> {
    text::read_text_file(path).map_err(|error| {
        let mut diagnostics = Diagnostics::default();
        diagnostics.add_problem(
            &SourceLocation::whole_file(&path.display().to_string()),
            "",
            format!("the file cannot be read: {error}"),
            "name a text file that exists and that naru may read",
        );
        RejectedSource {
            problems: diagnostics.problems,
        }
    })
}

/// Parses and translates `text` as a configuration file. `file` is the file name used in diagnostics.
pub fn parse_config(file: &str, text: &str) -> LoadResult {
    let mut diagnostics = Diagnostics::default();
    let file: Arc<str> = Arc::from(file);
    let parsed: ConfigDocument = match yaml::parse_quoting_input_in_errors(text, 1) {
        Ok(parsed) => parsed,
        Err(error) => {
            let line = error.line.unwrap_or(0);
            let origin = SourceLocation::at_line(&file, line);
            let remedy = error.remedy.as_deref();
            let has_tag =
                error.message.contains(" tag") || yaml::find_lines_with_tags(text).contains(&line);
            let remedy = remedy.or(has_tag.then_some(TAG_REMEDY));
            let remedy = remedy.unwrap_or_else(|| suggest_section_syntax(text, line));
            diagnostics.add_problem(&origin, "", error.message, remedy);
            return diagnostics.into_result(DesiredState::default());
        }
    };
    for line in yaml::find_lines_with_tags(text) {
        let message = "YAML reads an unquoted `!` as a tag, and drops it from the value";
        diagnostics.warn_of_misconfigured_entry(
            &SourceLocation::at_line(&file, line),
            "",
            message,
            TAG_REMEDY,
        );
    }
    // A writer that truncates the file first leaves it empty for a moment.
    if parsed.services.is_none() && parsed.floating_addresses.is_none() {
        diagnostics.add_problem(
            &SourceLocation::whole_file(&file),
            "",
            "the file has neither `services` nor `floating_addresses`",
            SERVICE_EXAMPLE,
        );
    }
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
        let ip: IpAddr = reporter.ok_or_report(&address, ip)?;
        reporter.warn_if_no_host_can_use(&address, ip.into());
        let node = Node {
            addresses: BTreeSet::from([ip]),
            ..Node::default()
        };
        Some((name, node))
    });
    let nodes = nodes.collect();
    let services = parsed.services.into_iter().flat_map(|list| list.0.value);
    let entries = services.filter_map(|service| parse_service(&file, service, &mut diagnostics));
    let entries = entries.collect();
    let floating_entries = parsed
        .floating_addresses
        .map_or_else(Vec::new, List::into_values);
    let floating_address_groups =
        parse_floating_groups(&file, floating_entries, &nodes, &mut diagnostics);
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
    loaded.desired.floating_address_groups = floating_address_groups;
    wildcard::add_floating_frontends(&mut loaded.desired);
    standalone::warn_of_unusable_snat_sources(&file, &mut loaded);
    Ok(loaded)
}

#[cfg(test)]
mod tests {
    use lb_common::Algorithm;
    use lb_model::EndpointCondition;

    use super::*;

    #[test]
    fn the_example_in_the_module_documentation_parses() {
        let example: String = include_str!("mod.rs")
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
        assert_eq!(weights, [1, 2, 1, 1]);
        let conditions = service.endpoints.values().map(|e| e.condition);
        assert_eq!(
            Vec::from_iter(conditions.skip(2)),
            [1, 2].map(EndpointCondition::Backup)
        );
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
        naru.yaml:3: service 192.168.56.11:80: `0` is not a duration of a session affinity; write a duration from 1s to 24h, such as 10m
        naru.yaml:4: service 192.168.56.11:80: `10.0.0.1` is not a network; write it as 10.0.0.1/32
        naru.yaml:5: service 192.168.56.11:80: `fastest` is not an algorithm; write round-robin, maglev or least-connections
        naru.yaml:7: service 192.168.56.11:80: 10.0.0.11: the port is missing; write 10.0.0.11:8080
        naru.yaml:8: service 192.168.56.11:80: `2000` is not a weight; use a number from 0 (takes no new flows) to 1000
        naru.yaml:10: service 192.168.56.11:53/udp: 100 is not a valid size of a Maglev table; use one of 1021, 4093, 16381, 65537
        naru.yaml:12: service 192.168.56.11:53/udp: a health check of udp backends needs a TCP port; add port=NUMBER
        naru.yaml:13: service 192.168.56.11:53/udp: `0` is not a number of checks; use a number from 1 to 100
        naru.yaml:14: service 192.168.56.11:53/udp: backend 192.168.56.11:53 is the service's own frontend, so packets would loop; give the backend another address or port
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
    fn a_single_value_stands_for_a_list_of_one() {
        let text = "\
services: <{frontends: <10.1.0.1:80>, source_ranges: <10.0.0.0/8>, backends: <10.0.0.1:80>,
  health_check: {check: 'http:/', status: <200>}}>
floating_addresses: <{addresses: <10.1.0.2>, health_checks: <{command: </bin/true>}>}>
bgp: {asn: 1, routers: <{address: 10.0.0.9, asn: 2}>, communities: <64512:7>}";
        for text in [
            text,
            &text.replace("<10.0.0.1:80>", "<{address: 10.0.0.1:80, weight: 2}>"),
        ] {
            let lists = parse_config("naru.yaml", &text.replace('<', "[").replace('>', "]"));
            let values = parse_config("naru.yaml", &text.replace(['<', '>'], ""));
            assert_eq!(values.expect("single values"), lists.expect("lists"));
        }
    }

    #[test]
    fn errors_in_a_single_value_have_its_line() {
        let text = "services:\n  frontend: 10.1.0.1:80\n  backends: db\n  source_ranges: 8\n\
                    floating_addresses:\n  addresses: db\n  health_checks: {check: tcp, close_connections: true}\n";
        let error = parse_config("naru.yaml", text).expect_err("refused");
        let origins = error
            .problems
            .iter()
            .map(|problem| problem.origin.to_string());
        assert_eq!(
            origins.collect::<Vec<_>>(),
            [3, 4, 6, 7].map(|line| format!("naru.yaml:{line}"))
        );
        assert!(
            error.to_string().contains("applies only to the backends"),
            "{error}"
        );
    }

    #[test]
    fn every_duration_takes_units_or_seconds() {
        let load = |duration: &str| {
            let text = "services: {frontend: 10.1.0.1:80, backends: [], slow_start: D, \
                        session_affinity: D, health_check: {check: tcp, interval: D, timeout: D}}";
            parse_config("naru.yaml", &text.replace('D', duration)).expect(duration)
        };
        for duration in ["30", "'30'", "30.0", "0.5m", "30000ms", "+30", "3_0"] {
            assert_eq!(load(duration), load("30s"), "{duration}");
        }
    }

    fn list_mistakes(text: &str) -> Vec<String> {
        let warnings = parse_config("naru.yaml", text).expect(text).warnings;
        let mistakes = warnings.iter().filter(|warning| warning.fails_config_check);
        mistakes.map(ToString::to_string).collect()
    }

    #[test]
    fn quoted_numbers_and_booleans_mean_the_same_as_plain_ones() {
        let plain = "services:\n- frontend: 10.1.0.1:80\n  retry: <false>\n  \
                     backends: [{address: 10.2.0.1:80, weight: <3>}]\n\
                     bgp: {asn: <64512>, routers: [{address: 10.1.0.254, asn: <64513>}]}\n";
        let [plain, quoted] = ["", "\""].map(|quote| {
            let text = plain.replace(['<', '>'], quote);
            parse_config("naru.yaml", &text).expect(&text).desired
        });
        assert_eq!(plain, quoted);
    }

    #[test]
    fn an_unquoted_exclamation_mark_gets_the_advice_to_quote_it() {
        let config = |command| {
            format!(
                "floating_addresses:\n  addresses: 10.1.0.1\n  health_checks:\n    command: {command}\n"
            )
        };
        for command in [
            "[/bin/sh, !, -e, /run/stop]",
            "[/bin/sh, ! -e, /run/stop]",
            "[/bin/sh, -c, ! pgrep s3cret]",
            "[/bin/sh, a, !=, s3cret]",
            "[/bin/sh, !s3cret]",
            "[!, /bin/sh]",
            "! /bin/sh",
            "\n    - /bin/sh\n    - !\n    - -e",
        ] {
            let report = match parse_config("naru.yaml", &config(command)) {
                Ok(_) => list_mistakes(&config(command)).concat(),
                Err(error) => error.to_string(),
            };
            assert!(report.contains(TAG_REMEDY), "{command}: {report}");
        }
        for command in ["[/bin/sh, '!', a!, \"! b\", !!str 1] # !", "/bin/sh"] {
            assert_eq!(list_mistakes(&config(command)), [""; 0], "{command}");
        }
    }

    #[test]
    fn a_frontend_without_a_backend_of_its_family_is_a_mistake() {
        let config = |backends| {
            format!(
                "services: {{frontends: [10.1.0.1:80, '[fd00::1]:80'], backends: [{backends}]}}"
            )
        };
        insta::assert_snapshot!(list_mistakes(&config("10.0.0.1")).concat(), @"naru.yaml:1: service [fd00::1]:80/tcp: the frontend is IPv6 and all backends are IPv4, so clients are refused; add an IPv6 backend, or remove the frontend");
        assert_eq!(list_mistakes(&config("'fd00::2'")).len(), 1);
        assert_eq!(list_mistakes(&config("10.0.0.1, 'fd00::2'")), [""; 0]);
    }

    #[test]
    fn floating_addresses_need_no_services() {
        let text = "floating_addresses:
- {addresses: [192.168.56.11/24, 'fd00::11'], priority: {db1: 2}}
- {addresses: ['fe80::1/64'], interface: eth1, priority: 7}";
        let desired = parse_config("naru.yaml", text).expect("valid").desired;
        let groups = desired.floating_address_groups.iter().map(|group| {
            let priorities = ["db1", "db2"].map(|node| group.priority_of(node));
            let addresses = group.addresses.iter().map(|entry| entry.address);
            format!("{:?} {priorities:?}", addresses.collect::<Vec<_>>())
        });
        assert_eq!(
            groups.collect::<Vec<_>>(),
            [
                "[192.168.56.11/24, fd00::11/128] [2, 0]",
                "[fe80::1/128] [7, 7]"
            ]
        );
    }

    #[test]
    fn entries_with_one_link_local_address_on_two_interfaces_move_together() {
        let parse = |second: &str| {
            let first = "{addresses: [10.0.0.1, 'fe80::1'], interface: eth0}";
            parse_config(
                "naru.yaml",
                &format!("floating_addresses: [{first}, {second}]"),
            )
        };
        let loaded = parse("{addresses: ['fe80::1'], interface: eth1}").expect("valid");
        let [group] = &loaded.desired.floating_address_groups[..] else {
            panic!("{:?}", loaded.desired.floating_address_groups);
        };
        let interfaces = group
            .addresses
            .iter()
            .filter_map(|entry| entry.interface.as_deref());
        assert_eq!(interfaces.collect::<Vec<_>>(), ["eth0", "eth0", "eth1"]);
        for (second, expected) in [
            ("{addresses: ['fe80::1'], interface: eth0}", "list it once"),
            (
                "{addresses: ['fe80::1'], interface: eth1, priority: 2}",
                "the same `priority`",
            ),
        ] {
            let error = parse(second).expect_err(second).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_the_check_of_a_floating_address_has_a_target_address() {
        let floating = |target: &str| {
            let check = format!("{{check: tcp, port: 80, address: '{target}'}}");
            format!("floating_addresses: [{{addresses: [10.0.0.1], health_checks: [{check}]}}]")
        };
        let desired = parse_config("naru.yaml", &floating("fd00::2"))
            .expect("valid")
            .desired;
        let check = &desired.floating_address_groups[0].health_checks[0];
        assert_eq!(check.address, "fd00::2".parse().ok());
        let service = "services: [{frontend: '10.0.0.1:80', backends: ['10.0.0.2:80'], \
                       health_check: {check: tcp, address: 10.0.0.3}}]";
        for (text, expected) in [
            (floating("10.0.0.1"), "could never pass"),
            (floating("10.0.0.2:80"), "without a port"),
            (floating("fe80::2"), "not a routable unicast address"),
            (service.to_owned(), "goes to each backend"),
        ] {
            let error = parse_config("naru.yaml", &text)
                .expect_err(&text)
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_standby_can_be_meant_to_fail_only_checks_that_exist() {
        let text = "floating_addresses: [{addresses: [10.0.0.1], standby_fails_checks: true}]";
        let error = parse_config("naru.yaml", text).expect_err(text).to_string();
        assert!(error.contains("but no `health_checks`"), "{error}");
    }

    #[test]
    fn errors_of_floating_addresses_name_the_field_and_the_remedy() {
        let text = "\
nodes: {db1: 192.168.56.101}
floating_addresses:
  - addresses: []
  - addresses:
      - 192.168.56.11
      - 192.168.56.11/24
      - 192.168.56.12/33
      - 192.168.56.101
      - 224.0.0.18
      - fe80::1
      - db
    health_checks:
      - {check: tcp}
";
        let error = parse_config("naru.yaml", text).expect_err("refused");
        insta::assert_snapshot!(error, @r"
        naru.yaml:3: floating_addresses: `addresses` is empty; write `addresses: [192.168.56.11]`, or remove the entry
        naru.yaml:6: floating_addresses: 192.168.56.11 is already in `addresses` in line 5; list it once
        naru.yaml:7: floating_addresses: `192.168.56.12/33` in `addresses` has an invalid prefix length; use a number from 1 to 32, or write 192.168.56.12 alone
        naru.yaml:8: floating_addresses: 192.168.56.101 in `addresses` is the address of node db1; use an address that no host has
        naru.yaml:9: floating_addresses: in `addresses`, 224.0.0.18 is a multicast address and cannot be a virtual IP; use a unicast address of the network that the clients reach
        naru.yaml:10: floating_addresses: fe80::1 in `addresses` is link-local, so its interface is unknown; add `interface: eth0` to the entry
        naru.yaml:11: floating_addresses: in `addresses`, `db` is not an IP address; write it as 192.168.56.11
        naru.yaml:13: floating_addresses: a check in `health_checks` has no `port`; add the port of the server on this host, as in `port: 5432`
        ");
        for (entry, expected) in [
            ("{address: 192.168.56.11}", "did you mean `addresses`?"),
            ("{healthChecks: []}", "did you mean `health_checks`?"),
            (
                "{addresses: [10.0.0.1], priority: -1}",
                "`priority` is invalid",
            ),
        ] {
            let error = parse_config("naru.yaml", &format!("floating_addresses:\n- {entry}\n"));
            let error = error.expect_err(entry).to_string();
            assert!(
                error.contains(expected) && error.ends_with(FLOATING_EXAMPLE),
                "{error}"
            );
        }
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
