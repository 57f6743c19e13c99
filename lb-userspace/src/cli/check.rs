//! `naru check`: validates a configuration source and reports its errors (problems) and non-fatal
//! diagnostics (notes).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use lb_compile::admission::Admission;
use lb_ipam::{AddressAssignment, AllocationLedger, AllocatorIdentity};
use lb_linux::{net::NetlinkClient, program::Program};
use lb_model::{DesiredState, FloatingRoute, LoadBalancerName};
use lb_source::{ConfigSource, LoadResult, LoadedSource};

use super::check_details::{
    describe_bgp_peer, describe_floating_group, describe_floating_route, describe_service,
    format_community, join_with_commas,
};
use crate::report::report_restriction;
use crate::{
    diagnosis::host_rules::preview::{FirewallPreview, preview_firewall},
    host::own_name::describe_own_host,
};

/// The result of validating a configuration source with `naru check`.
#[derive(Clone, Debug)]
pub(crate) struct CheckReport {
    /// The result of reading and validating the configuration source.
    pub load_result: LoadResult,
    /// The addresses that the pools would assign, starting without earlier allocations. `None` if
    /// the source is invalid.
    pub address_assignment: Option<AddressAssignment>,
    /// The Services that would be served. Empty if the source is invalid.
    pub service_admission: Admission,
    /// The rules that this host's firewall lacks for the services. They change no exit status, because the file may be
    /// meant for another host.
    pub firewall_advice: Vec<String>,
    /// The programs that the package's unit would run restricted. For the same reason they change no exit status.
    pub program_advice: Vec<String>,
    /// Whether this host would advertise each floating address. Empty without a BGP peer.
    floating_routes: BTreeMap<IpAddr, FloatingRoute>,
}

/// Loads `source`, assigns pool addresses, and determines which Services fit into the BPF maps. Does
/// not touch the kernel.
pub(crate) fn validate_config_source(source: &ConfigSource) -> CheckReport {
    let load_result = source.load_on_host(&describe_own_host(None, &[]));
    let loaded = load_result.as_ref().ok();
    let assignment = loaded.map(|loaded| {
        let mut assignment = lb_ipam::assign_pool_addresses(
            &loaded.desired,
            &AllocationLedger::default(),
            AllocatorIdentity::Standalone,
        );
        assignment
            .desired_state_with_addresses
            .default_bgp_services_to_dsr_and_maglev();
        assignment
    });
    let admission = assignment
        .as_ref()
        .map_or_else(Admission::default, |assignment| {
            Admission::new(&assignment.desired_state_with_addresses, &[])
        });
    CheckReport {
        load_result,
        address_assignment: assignment,
        service_admission: admission,
        firewall_advice: Vec::new(),
        program_advice: Vec::new(),
        floating_routes: BTreeMap::new(),
    }
}

impl CheckReport {
    /// Compares the services with the rules of this host's firewall, and returns the result if they can be read.
    pub(crate) fn add_firewall_advice(&mut self) -> FirewallPreview {
        let desired = &self.service_admission.admitted;
        if desired.services.is_empty() {
            return FirewallPreview::default();
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let preview = runtime
            .map_err(anyhow::Error::from)
            .and_then(|runtime| runtime.block_on(preview_firewall(desired)));
        self.firewall_advice = match &preview {
            Ok(preview) => {
                let findings = [
                    &preview.shut_frontends,
                    &preview.shut_backends,
                    &preview.refused_containers,
                ];
                findings
                    .into_iter()
                    .flatten()
                    .map(ToString::to_string)
                    .collect()
            }
            Err(error) => vec![format!(
                "this host's rules were not compared with the services: {error:#}"
            )],
        };
        preview.unwrap_or_default()
    }

    /// Looks for programs that another account of this host could replace.
    pub(crate) fn add_advice_on_programs(&mut self) {
        let Ok(loaded) = &self.load_result else {
            return;
        };
        let programs = lb_health::list_programs(&loaded.desired).into_iter();
        // A file elsewhere is a draft, whose owner does not matter.
        let programs = programs.map(|program| Program {
            named_in: program.named_in.filter(|file| file.starts_with("/etc")),
            ..program
        });
        let findings =
            programs.filter_map(|program| report_restriction(&program, program.inspect()));
        let findings = BTreeSet::from_iter(findings);
        self.program_advice = findings.iter().map(ToString::to_string).collect();
    }

    /// Compares the floating addresses with this host's subnets, which decide whether BGP advertises them.
    pub(crate) fn add_floating_routes(&mut self) -> anyhow::Result<()> {
        let desired = &self.service_admission.admitted;
        if desired.bgp_peers.is_empty() || desired.floating_address_groups.is_empty() {
            return Ok(());
        }
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let snapshot = (runtime.enable_all().build()?)
            .block_on(async { NetlinkClient::open()?.snapshot().await })?;
        self.floating_routes = desired.plan_floating_routes(&snapshot.list_host_networks());
        Ok(())
    }

    /// Returns the report as JSON, with the keys `valid`, `services`, `problems` and `notes`. The
    /// keys `addresses` and `without_address` map each Service of type LoadBalancer to its
    /// addresses or to the reason why it has none.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let (services, notes, mut problems) = match &self.load_result {
            Ok(loaded) => (
                loaded.desired.services.len(),
                self.list_non_fatal_diagnostics(loaded).collect(),
                Vec::new(),
            ),
            Err(rejected) => (
                0,
                Vec::new(),
                rejected.problems.iter().map(ToString::to_string).collect(),
            ),
        };
        problems.extend(self.list_invalid_entries_and_limit_errors());
        let routes = self.floating_routes.iter();
        let is_advertised_by_address: BTreeMap<_, _> = routes
            .map(|(ip, route)| (ip, *route == FloatingRoute::Advertised))
            .collect();
        serde_json::json!({
            "valid": self.is_valid(),
            "services": services,
            "problems": problems,
            "notes": notes,
            "firewall": self.firewall_advice,
            "programs": self.program_advice,
            "floating_advertised": is_advertised_by_address,
            "addresses": self.address_assignment.as_ref().map(|assignment| &assignment.addresses),
            "without_address": self.services_without_address().collect::<BTreeMap<_, _>>(),
        })
    }

    /// Returns the errors that do not stop the agent from loading the source: configuration entries
    /// that cannot work, and Services that exceed a limit.
    fn list_invalid_entries_and_limit_errors(&self) -> impl Iterator<Item = String> {
        let warnings = self.load_result.iter().flat_map(|loaded| &loaded.warnings);
        let mistakes = warnings.filter(|warning| warning.fails_config_check);
        let refusals = self
            .service_admission
            .list_refusals()
            .map(|(_, message)| message);
        mistakes.map(ToString::to_string).chain(refusals)
    }

    fn list_non_fatal_diagnostics(&self, loaded: &LoadedSource) -> impl Iterator<Item = String> {
        let notes = loaded
            .warnings
            .iter()
            .filter(|warning| !warning.fails_config_check);
        let notes = notes.map(ToString::to_string);
        let assignment = self.address_assignment.iter();
        let displaced = assignment.flat_map(|assignment| &assignment.conflicting_frontends);
        let notes = notes.chain(displaced.map(ToString::to_string));
        let reduced = self.service_admission.warnings.iter();
        notes.chain(reduced.map(|(_, message)| message.clone()))
    }

    /// Returns the Services that would get no address, each with the reason.
    fn services_without_address(&self) -> impl Iterator<Item = (&LoadBalancerName, String)> {
        let refused = self
            .address_assignment
            .iter()
            .flat_map(|assignment| &assignment.errors);
        refused.map(|(name, reason)| (name, reason.to_string()))
    }

    /// Checks whether a valid configuration has non-fatal diagnostics (notes), or Services that
    /// would get no address.
    pub(crate) fn has_non_fatal_diagnostics(&self) -> bool {
        let loaded = self.load_result.as_ref();
        loaded.is_ok_and(|loaded| self.list_non_fatal_diagnostics(loaded).next().is_some())
            || self.services_without_address().next().is_some()
    }

    /// Checks whether the agent would accept the checked configuration without errors.
    pub(crate) fn is_valid(&self) -> bool {
        self.load_result.is_ok()
            && self
                .list_invalid_entries_and_limit_errors()
                .next()
                .is_none()
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.load_result {
            Ok(loaded) => {
                for note in self.list_non_fatal_diagnostics(loaded) {
                    write_escaped_line(f, &format!("note: {note}"))?;
                }
                let problems: Vec<String> = self.list_invalid_entries_and_limit_errors().collect();
                for message in &problems {
                    write_escaped_line(f, &format!("problem: {message}"))?;
                }
                let n = problems.len();
                if n > 0 {
                    return writeln!(f, "refused: {n} problem{}", plural_suffix(n));
                }
                for (name, reason) in self.services_without_address() {
                    write_escaped_line(f, &format!("note: {name} has no address: {reason}"))?;
                }
                for advice in &self.firewall_advice {
                    write_escaped_line(f, &format!("firewall: {advice}"))?;
                }
                for advice in &self.program_advice {
                    write_escaped_line(f, &format!("program: {advice}"))?;
                }
                write_service_summary(f, &self.service_admission.admitted, &self.floating_routes)
            }
            Err(rejected) => {
                for problem in &rejected.problems {
                    writeln!(f, "problem: {problem}")?;
                }
                let n = rejected.problems.len();
                writeln!(f, "refused: {n} problem{}", plural_suffix(n))
            }
        }
    }
}

fn write_service_summary(
    f: &mut fmt::Formatter<'_>,
    desired: &DesiredState,
    floating_routes: &BTreeMap<IpAddr, FloatingRoute>,
) -> fmt::Result {
    for (name, service) in desired.services.iter() {
        let frontends: Vec<_> = service
            .frontends_except_node_port()
            .map(ToString::to_string)
            .chain(
                service
                    .node_port_unless_left_to_kube_proxy()
                    .map(ToString::to_string),
            )
            .collect();
        let n = service.endpoints.len();
        let line = format!(
            "{}: {} → {n} backend{}, {}",
            name.label(),
            frontends.join(", "),
            plural_suffix(n),
            service.algorithm
        );
        write_escaped_line(f, &line)?;
        write_details(f, &describe_service(service))?;
    }
    for group in &desired.floating_address_groups {
        let addresses: Vec<String> = group.ips().map(|ip| ip.to_string()).collect();
        let (addresses, n) = (addresses.join(", "), group.health_checks.len());
        writeln!(
            f,
            "floating: {addresses}, {n} health check{}",
            plural_suffix(n)
        )?;
        write_details(f, &describe_floating_group(group))?;
        let routes = group.addresses.iter().filter_map(|entry| {
            let route = floating_routes.get(&entry.address.addr())?;
            Some(describe_floating_route(entry, *route))
        });
        write_details(f, &Vec::from_iter(routes))?;
    }
    for (name, node) in &desired.nodes {
        write_escaped_line(
            f,
            &format!("node {name}: {}", join_with_commas(&node.addresses)),
        )?;
    }
    for peer in desired.bgp_peers.values() {
        write_escaped_line(f, &format!("BGP peer: {}", describe_bgp_peer(peer)))?;
    }
    for (name, advertisement) in &desired.bgp_advertisements {
        let communities = advertisement
            .attributes
            .communities
            .iter()
            .map(format_community);
        let communities = join_with_commas(communities);
        if !communities.is_empty() {
            write_escaped_line(f, &format!("communities of {name}: {communities}"))?;
        }
    }
    let n = desired.services.len();
    write!(f, "valid: {n} service{}", plural_suffix(n))?;
    match desired.floating_ips().count() {
        0 => writeln!(f),
        1 => writeln!(f, ", 1 floating address"),
        count => writeln!(f, ", {count} floating addresses"),
    }
}

fn write_details(f: &mut fmt::Formatter<'_>, lines: &[String]) -> fmt::Result {
    lines
        .iter()
        .try_for_each(|line| write_escaped_line(f, &format!("  {line}")))
}

fn write_escaped_line(f: &mut fmt::Formatter<'_>, line: &str) -> fmt::Result {
    writeln!(f, "{}", lb_model::escape_control_characters(line))
}

fn plural_suffix(n: usize) -> &'static str {
    if n == 1 { "" } else { "s" }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    fn golden_source(case: &str) -> ConfigSource {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        ConfigSource::Manifests(root.join("tests/golden").join(case))
    }

    #[test]
    fn check_report_of_a_valid_configuration_lists_its_services() {
        let report = validate_config_source(&golden_source("tutorial"));
        assert!(report.is_valid());
        let report = report.to_string();
        let first = "default/nest-server:80: 192.168.56.11:80/tcp → 5 backends, round-robin\n";
        assert!(
            report.starts_with(first) && report.ends_with("\nvalid: 1 service\n"),
            "{report}"
        );
    }

    fn check_config(text: &str) -> CheckReport {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("naru.yaml");
        fs::write(&file, text).expect("file");
        validate_config_source(&ConfigSource::Config(file))
    }

    #[test]
    fn report_shows_each_entry_as_it_was_understood() {
        let report = check_config(
            "
services:
  - name: ftp
    frontend: 10.1.0.1:2000-2100
    mode: direct
    algorithm: round-robin
    session_affinity: 10m
    source_ranges: 10.0.0.0/8
    health_check: {command: [/bin/true, s3cret], port: 21, close_connections: true}
    backends: [10.0.0.1, {address: 10.0.0.2, weight: 2, backup: true}]
floating_addresses:
  - {addresses: 10.1.0.2/24, interface: eth1, priority: {db1: 2}, health_checks: {check: tcp, address: 10.0.0.1, port: 53},
     keep_if_all_hosts_fail: true, standby_fails_checks: true}
nodes: {db1: 10.0.0.1}
bgp: {asn: 1, routers: {address: 10.0.0.9, asn: 2, password: s3cret}, communities: '1:7'}",
        );
        insta::assert_snapshot!(report, @r"
        ftp:2000-2100: 10.1.0.1:2000-2100/tcp → 2 backends, round-robin
          mode: direct
          session affinity: 600s
          source ranges: 10.0.0.0/8
          health check: command:/bin/true port=21 interval=2000ms timeout=1000ms rise=2 fall=3 close_connections=true arguments=1
          backend: 10.0.0.1 at the client's port, weight 1
          backend: 10.0.0.2 at the client's port, weight 2, backup
        floating: 10.1.0.2, 1 health check
          address: 10.1.0.2/24 on the interface in its subnet, or else on eth1
          priority: 2 on db1, 0 on other hosts
          health check: tcp address=10.0.0.1 port=53 interval=2000ms timeout=1000ms rise=2 fall=3
          kept if the checks fail on all hosts
          a standby is meant to fail the checks
        node db1: 10.0.0.1
        BGP peer: 10.0.0.9:179, AS 2, local AS 1, password
        communities of bgp: 1:7
        valid: 1 service, 1 floating address
        ");
    }

    #[test]
    fn report_says_which_floating_addresses_bgp_advertises() {
        let floating = "floating_addresses:
- {addresses: [10.99.7.1, 'fd00:99::1', 192.168.56.11, 203.0.113.5/29, 203.0.113.6, 'fe80::1'], interface: eth0}
- {addresses: 10.99.7.2}\n";
        let check = |config: &str| {
            let mut report = check_config(config);
            // A copy of a floating address is no subnet.
            let host = ["192.168.56.101/24", "10.99.7.1/32"].map(|text| text.parse().unwrap());
            report.floating_routes =
                (report.service_admission.admitted).plan_floating_routes(&host);
            report
        };
        assert!(!check(floating).to_string().contains("BGP"));
        let report = check(&format!(
            "{floating}bgp: {{asn: 1, routers: {{address: 10.0.0.9, asn: 2}}}}"
        ));
        let text = report.to_string();
        let routes = text.lines().filter_map(|line| line.strip_prefix("  BGP: "));
        insta::assert_snapshot!(Vec::from_iter(routes).join("\n"), @r"
        10.99.7.1 is advertised by its owner, because it is in no subnet of this host
        fd00:99::1 is advertised by its owner, because it is in no subnet of this host
        192.168.56.11 is not advertised, because it is in the subnet 192.168.56.0/24
        203.0.113.5 is not advertised, because it is in the subnet 203.0.113.0/29
        203.0.113.6 is not advertised, because it is in the subnet 203.0.113.0/29
        fe80::1 is not advertised, because it is link-local
        10.99.7.2 is in no subnet of this host, so add `interface` to its entry, and its owner advertises it
        ");
        let json = &report.to_json()["floating_advertised"];
        assert!(json["10.99.7.1"] == true && json["192.168.56.11"] == false);
        assert!(!report.has_non_fatal_diagnostics());
    }

    #[test]
    fn mistakes_with_wildcards_and_localhost_get_their_remedies() {
        for (entry, remedy) in [
            (
                "frontend: *:80\n  backends: 10.0.0.1:80",
                "quote it: \"*:80\"",
            ),
            (
                "{frontend: ':80', mode: direct, backends: 10.0.0.1:80}",
                "write the address before the colon",
            ),
            (
                "{frontends: [':80', '*:80'], backends: 10.0.0.1:80}",
                "already taken",
            ),
            (
                "{frontend: ':80', backends: {address: localhost:81, node: a}}",
                "remove `node`",
            ),
        ] {
            let report = check_config(&format!("services:\n- {entry}"));
            assert!(
                !report.is_valid() && report.to_string().contains(remedy),
                "{report}"
            );
        }
    }

    #[test]
    fn a_mistake_that_the_agent_tolerates_is_a_problem() {
        let report = check_config("services: {frontend: '[fd00::1]:80', backends: 10.0.0.1:80}");
        assert!(report.load_result.is_ok() && !report.is_valid());
        let text = report.to_string();
        assert!(
            text.starts_with("problem: ") && text.ends_with("\nrefused: 1 problem\n"),
            "{text}"
        );
        assert_eq!(
            report.to_json()["problems"].as_array().map(Vec::len),
            Some(1)
        );
    }

    #[test]
    fn report_shows_maglev_for_a_service_advertised_by_bgp() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("naru.yaml");
        let text = "services: [{frontend: 10.1.0.1:80, backends: [10.0.0.1:80]}]\n\
                    bgp: {asn: 1, routers: [{address: 10.0.0.9, asn: 2}]}";
        fs::write(&file, text).expect("file");
        let report = validate_config_source(&ConfigSource::Config(file)).to_string();
        assert!(report.contains("maglev"), "{report}");
    }

    #[test]
    fn check_report_of_an_invalid_configuration_ends_with_the_number_of_problems() {
        let report = validate_config_source(&golden_source("refused-together"));
        assert!(!report.is_valid());
        assert!(
            report.to_string().ends_with("\nrefused: 2 problems\n"),
            "{report}"
        );
    }

    #[test]
    fn a_service_that_exceeds_a_limit_is_a_problem() {
        let dir = tempfile::tempdir().expect("directory");
        let ports =
            (1..=100).map(|port| serde_json::json!({"name": format!("p{port}"), "port": port}));
        let ips = (1..=100).map(|host| format!("10.1.0.{host}"));
        let service = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "large"},
            "spec": {"ports": ports.collect::<Vec<_>>(), "externalIPs": ips.collect::<Vec<_>>()},
        });
        fs::write(dir.path().join("large.json"), service.to_string()).expect("write");
        let report = validate_config_source(&ConfigSource::Manifests(dir.path().to_owned()));
        assert!(!report.is_valid());
        assert_eq!(
            report.to_string(),
            "problem: default/large is not served: it has 10000 frontends (ports × addresses), and \
             the limit for one Service is 8192; make it smaller, or split it into several Services\n\
             refused: 1 problem\n"
        );
    }

    #[test]
    fn maglev_slots_are_reported_as_unused_only_if_bgp_does_not_make_maglev_the_default() {
        let is_reported = |annotations: &str, other_objects: &str| {
            let dir = tempfile::tempdir().expect("directory");
            let text = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: web, annotations: \
                 {{naru.dev/maglev-slots: '1021', {annotations}}}}}, spec: {{type: LoadBalancer, \
                 ports: [{{port: 80}}]}}}}\n---\n\
                 {{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {{name: lan}}, \
                 spec: {{addresses: [10.1.0.0/30]}}}}\n{other_objects}"
            );
            fs::write(dir.path().join("web.yaml"), text).expect("write");
            let report = validate_config_source(&ConfigSource::Manifests(dir.path().to_owned()));
            assert!(report.is_valid(), "{report}");
            report.to_string().contains("maglev-slots has no effect")
        };
        let bgp = "---\n{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: router}, \
                   spec: {myASN: 1, peerASN: 2, peerAddress: 10.0.0.9}}\n---\n\
                   {apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: all}}\n";
        assert!(is_reported("", ""));
        assert!(!is_reported("naru.dev/algorithm: maglev", ""));
        assert!(!is_reported("", bgp));
        assert!(is_reported("naru.dev/algorithm: round-robin", bgp));
    }

    #[test]
    fn json_report_matches_the_golden_file() {
        let report = validate_config_source(&golden_source("pools")).to_json();
        let keys: Vec<_> = report.as_object().unwrap().keys().collect();
        let expected = include_str!("../../../tests/formats/check-keys.txt");
        assert_eq!(keys, expected.lines().collect::<Vec<_>>());
    }
}
