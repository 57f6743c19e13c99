//! Golden tests from directories of Kubernetes YAML to a dump of the BPF maps, or to the validation
//! errors.
//!
//! Each directory below `tests/golden` is a test case. `tests/golden/snapshots` holds the expected
//! output, which is updated with `cargo insta review`. The cases are compiled for the lab's node
//! nuc01.
#![forbid(unsafe_code)]

use std::{
    collections::BTreeMap,
    fmt::Write,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use lb_common::config::DEFAULT_SNAT_PORTS;
use lb_compile::{compile, image::LiveMapState, render::MapImageDisplay};
use lb_ipam::{AllocationLedger, AllocatorIdentity};
use lb_model::{DeviceFacts, NodeFacts, Snat};
use lb_source::ConfigSource;

fn nuc01_facts() -> NodeFacts {
    let uplink = DeviceFacts {
        name: "eth0".into(),
        mac: [0x02, 0, 0, 0, 0, 0x65],
        snat_v4: Some(shared_snat("192.168.56.10")),
        snat_v6: Some(shared_snat("fd00:56::10")),
        has_native_xdp: true,
        ..DeviceFacts::default()
    };
    NodeFacts {
        node_name: "nuc01".into(),
        host_addresses: [
            parse_ip("192.168.56.10"),
            parse_ip("10.244.1.1"),
            parse_ip("fd00:56::10"),
        ]
        .into(),
        node_port_addresses: ["10.244.1.1", "192.168.56.10", "fd00:56::10"]
            .map(parse_ip)
            .into(),
        node_port_loopback_addresses: [parse_ip("127.0.0.1"), parse_ip("::1")].into(),
        devices: BTreeMap::from([(2, uplink)]),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

fn shared_snat(text: &str) -> Snat {
    Snat::on_host_address(parse_ip(text), DEFAULT_SNAT_PORTS)
}

fn parse_ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn compile_and_dump(dir: &Path) -> String {
    let mut text = String::new();
    match ConfigSource::Manifests(dir.to_owned()).load() {
        Ok(loaded) => {
            for note in &loaded.warnings {
                writeln!(text, "note: {note}").expect("writing to a String cannot fail");
            }
            let assigned = lb_ipam::assign_pool_addresses(
                &loaded.desired,
                &AllocationLedger::default(),
                AllocatorIdentity::Standalone,
            );
            for (name, reason) in &assigned.errors {
                writeln!(text, "without an address: {name}: {reason}")
                    .expect("writing to a String cannot fail");
            }
            for displaced in &assigned.conflicting_frontends {
                writeln!(text, "displaced: {displaced}").expect("writing to a String cannot fail");
            }
            match compile(
                &assigned.desired_state_with_addresses,
                &nuc01_facts(),
                &LiveMapState::default(),
            ) {
                Ok(image) => {
                    write!(text, "{}", MapImageDisplay(&image))
                        .expect("writing to a String cannot fail");
                }
                Err(error) => writeln!(text, "does not fit: {error}")
                    .expect("writing to a String cannot fail"),
            }
        }
        Err(rejected) => writeln!(text, "{rejected}").expect("writing to a String cannot fail"),
    }
    text
}

#[test]
fn each_manifest_directory_yields_the_bpf_maps_or_errors_in_its_snapshot() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut cases: Vec<PathBuf> = fs::read_dir(&root)
        .expect("cases")
        .map(|entry| entry.expect("entry").path())
        .filter(|path| path.is_dir() && !path.ends_with("snapshots"))
        .collect();
    cases.sort();
    assert!(cases.len() >= 9, "cases are missing: {cases:?}");
    let mut settings = insta::Settings::clone_current();
    settings.set_snapshot_path(root.join("snapshots"));
    settings.set_prepend_module_to_snapshot(false);
    settings.set_omit_expression(true);
    settings.bind(|| {
        for case in cases {
            let name = case
                .file_name()
                .expect("a name")
                .to_string_lossy()
                .into_owned();
            insta::assert_snapshot!(name, compile_and_dump(&case));
        }
    });
}
