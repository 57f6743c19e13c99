//! Tests port ranges, lists of frontends and the modes for plain servers.

use itertools::Itertools;
use lb_common::Algorithm;

use crate::{
    ConfigSource, LoadResult,
    flags::{ServiceFlags, Vip},
};

fn load_services(services: &str) -> LoadResult {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("naru.yaml");
    std::fs::write(&file, format!("services:\n{services}")).unwrap();
    ConfigSource::Config(file).load()
}

#[test]
fn each_frontend_becomes_a_service_whose_backends_get_the_clients_port() {
    let loaded = load_services(
        "- {name: sip, frontends: [10.1.0.1:5060, 10.1.0.1:10000-20000/udp], session_affinity: 60, backends: [10.0.0.1]}
- {frontend: '[fd00::11]:*', backends: ['fd00::1', '[fd00::2]:*']}
- {frontend: 10.1.0.1:10000/udp, backends: [10.0.0.2:53]}",
    );
    let services = loaded.unwrap().desired.services;
    let lines = services.iter().map(|(name, service)| {
        let (frontends, endpoints) = (
            service.frontends.iter().join(" "),
            service.endpoints.keys().join(" "),
        );
        format!(
            "{name}: {frontends} to {endpoints}, {:?}",
            service.affinity_group
        )
    });
    insta::assert_snapshot!(lines.format("\n").to_string());
}

#[test]
fn an_invalid_range_or_mode_is_reported_with_its_remedy() {
    let many_ports = (1..=17).map(|port| format!("10.1.0.9:{port}")).join(", ");
    let many_ranges = (1..=65).map(|n| format!("10.1.0.10:{n}0-{n}9")).join(", ");
    let error = load_services(&format!(
        "- {{frontend: 10.1.0.1:100-200, backends: [10.0.0.1]}}
- {{frontend: 10.1.0.1:*/tcp, backends: [10.0.0.1]}}
- {{frontend: 10.1.0.2:200-100, backends: [10.0.0.1]}}
- {{frontend: 10.1.0.2:0-100, backends: [10.0.0.1]}}
- {{frontend: 10.1.0.3:100-200, backends: [10.0.0.1:80]}}
- {{frontend: 10.1.0.4:100-200, backends: [10.1.0.4]}}
- {{frontend: 10.1.0.5:100-200, health_check: {{check: tcp}}, backends: [10.0.0.1]}}
- {{frontend: 10.1.0.6:80, mode: direct, backends: [10.0.0.1:8080]}}
- {{frontend: 10.1.0.7:80, mode: dr, backends: [10.0.0.1:80]}}
- {{name: web, backends: [10.0.0.1:80]}}
- {{frontends: [{many_ports}], session_affinity: 60, backends: [10.0.0.1]}}
- {{frontends: [{many_ranges}], backends: [10.0.0.1]}}"
    ));
    let text = error.unwrap_err().to_string();
    let path = &text[..text.find("naru.yaml").unwrap()];
    insta::assert_snapshot!(text.replace(path, ""));
}

#[test]
fn flags_take_a_range_of_one_protocol() {
    let flags = ServiceFlags {
        vips: vec!["10.1.0.1:*/udp".parse().unwrap()],
        backends: vec!["10.0.0.1:*=2".parse().unwrap()],
        algorithm: Algorithm::default(),
        health_check: None,
    };
    let services = flags.load().unwrap().desired.services;
    let (name, service) = services.iter().next().unwrap();
    assert_eq!(name.0, "-/10.1.0.1:1-65535/udp");
    assert_eq!(service.endpoints.keys().join(" "), "10.0.0.1:0");
    let error = "10.1.0.1:*".parse::<Vip>().unwrap_err().to_string();
    assert!(
        error.ends_with("end it with /tcp, /udp or /sctp"),
        "{error}"
    );
}

#[test]
fn a_name_for_one_port_on_two_addresses_gets_a_remedy_for_that_one_entry() {
    let service = "- {name: db, frontends: [10.1.0.1:80, 10.1.0.2:80], backends: [10.0.0.1]}";
    let error = load_services(service).unwrap_err().to_string();
    assert!(error.contains("remove `name`"), "{error}");
}

#[test]
fn a_frontend_on_localhost_is_no_virtual_ip_and_has_one_port() {
    let loaded =
        load_services("- {frontends: [127.0.0.1:6443, 127.0.0.9:53/udp], backends: [10.0.0.1:80]}");
    let services = loaded.unwrap().desired.services;
    assert_eq!(services.len(), 2);
    assert!(
        services
            .values()
            .all(|service| service.frontends.is_empty() && service.loopback_frontends.len() == 1)
    );
    for frontend in ["127.0.0.1:1-9", "127.0.0.1:*", "127.0.0.1:80/sctp"] {
        let error = load_services(&format!(
            "- {{frontend: '{frontend}', backends: [10.0.0.1]}}"
        ))
        .unwrap_err();
        assert!(
            error.to_string().contains("has one TCP or UDP port"),
            "{error}"
        );
    }
}

#[test]
fn a_setting_that_localhost_makes_useless_gets_a_warning() {
    let list_warnings = |fields: &str| {
        load_services(&format!("- {{{fields}}}"))
            .unwrap()
            .warnings
            .iter()
            .join("\n")
    };
    assert_eq!(
        list_warnings("frontend: 10.1.0.1:80, backends: [localhost:80], snat_source: localhost"),
        ""
    );
    for fields in [
        "frontend: 10.1.0.1:80, backends: [10.0.0.1:80], snat_source: localhost",
        "frontend: 127.0.0.1:80, backends: [10.0.0.1:80], source_ranges: [10.0.0.0/8]",
    ] {
        assert!(list_warnings(fields).contains("no effect"), "{fields}");
    }
}
