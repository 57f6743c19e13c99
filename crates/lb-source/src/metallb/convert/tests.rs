use serde_json::{Value, json};

use super::convert_file;
use crate::cases::parse_test_case_table;

const CONFIG: &str = "\
peers:
- my-asn: 64600
  peer-asn: 64601
  peer-address: 172.30.0.1
- my-asn: 64600
  peer-asn: 64601
  peer-address: 172.30.0.2
  source-address: 172.30.0.9
  peer-port: 1790
  hold-time: 1.5h
  keepalive-time: 45s
  router-id: 10.9.8.7
  password: \"123456\"
  bfd-profile: Quick_Link
  ebgp-multihop: true
  node-selectors:
  - match-labels: {rack: left}
    match-expressions:
    - {key: role, operator: NotIn, values: [db]}
bgp-communities:
  zz-last: 65001:2
  aa-first: 65001:1
address-pools:
- name: 7_Office.Range
  protocol: layer2
  addresses: [172.30.1.0/26, 172.30.2.5-172.30.2.9]
  auto-assign: false
- name: uplink
  protocol: bgp
  addresses: ['2001:db8:30::/120']
  avoid-buggy-ips: true
  bgp-advertisements:
  - {aggregation-length: 32, localpref: 100, communities: [aa-first]}
  - {aggregation-length-v6: 128}
- name: second-office
  protocol: layer2
  addresses: [172.30.3.0/24]
  avoid-buggy-ips: false
bfd-profiles:
- name: Quick_Link
  receive-interval: 100
  detect-multiplier: 4
  passive-mode: true
";

/// Converts a valid legacy configuration and returns the resulting YAML documents.
fn convert_to_documents(text: &str) -> Vec<Value> {
    let converted = convert_file("config.yaml", text).unwrap_or_else(|error| panic!("{error}"));
    let documents = converted.yaml.split("---\n");
    let parse = |document| serde_saphyr::from_str(document).expect("YAML");
    documents.map(parse).collect()
}

/// Returns the resources that `CONFIG` must convert to. The table lists version, kind, name and
/// spec.
fn expected_resources() -> Vec<Value> {
    let objects = parse_test_case_table(
        "v1beta2 | BGPPeer | peer1 | myASN: 64600, peerASN: 64601, peerAddress: 172.30.0.1, \
         holdTime: 1m30s, passwordSecret: {}
        v1beta2 | BGPPeer | peer2 | myASN: 64600, peerASN: 64601, peerAddress: 172.30.0.2, \
         sourceAddress: 172.30.0.9, peerPort: 1790, holdTime: 1h30m0s, keepaliveTime: 45s, \
         routerID: 10.9.8.7, password: '123456', passwordSecret: {}, bfdProfile: quick-link, \
         ebgpMultiHop: true, nodeSelectors: [{matchLabels: {rack: left}, \
         matchExpressions: [{key: role, operator: NotIn, values: [db]}]}]
        v1beta1 | IPAddressPool | office.range | autoAssign: false, \
         addresses: [172.30.1.0/26, 172.30.2.5-172.30.2.9]
        v1beta1 | IPAddressPool | uplink | addresses: ['2001:db8:30::/120'], avoidBuggyIPs: true
        v1beta1 | IPAddressPool | second-office | addresses: [172.30.3.0/24]
        v1beta1 | BGPAdvertisement | bgpadvertisement1 | aggregationLength: 32, localPref: 100, \
         communities: [aa-first], ipAddressPools: [uplink]
        v1beta1 | BGPAdvertisement | bgpadvertisement2 | aggregationLengthV6: 128, \
         ipAddressPools: [uplink]
        v1beta1 | L2Advertisement | l2advertisement1 | ipAddressPools: [office.range]
        v1beta1 | L2Advertisement | l2advertisement2 | ipAddressPools: [second-office]
        v1beta1 | BFDProfile | quick-link | receiveInterval: 100, detectMultiplier: 4, \
         echoMode: false, passiveMode: true
        v1beta1 | Community | communities | communities: [{name: aa-first, value: '65001:1'}, \
         {name: zz-last, value: '65001:2'}]",
    );
    let object = |[version, kind, name, spec]: [&str; 4]| {
        let status = match kind {
            "IPAddressPool" => json!({
                "assignedIPv4": 0, "assignedIPv6": 0, "availableIPv4": 0, "availableIPv6": 0
            }),
            _ => json!({}),
        };
        let spec: Value = serde_saphyr::from_str(&format!("{{{spec}}}")).expect("YAML");
        json!({
            "apiVersion": format!("metallb.io/{version}"), "kind": kind, "spec": spec,
            "metadata": {"name": name, "namespace": "metallb-system"}, "status": status,
        })
    };
    objects.map(object).collect()
}

/// Wraps a legacy configuration text in a ConfigMap manifest.
fn wrap_in_config_map(config: &str) -> String {
    let indented: String = config.lines().map(|line| format!("    {line}\n")).collect();
    format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  namespace: metallb-system\n  name: config\n\
         data:\n  config: |\n{indented}"
    )
}

#[test]
fn all_sections_are_converted_from_a_config_map_or_from_bare_config_text() {
    assert_eq!(convert_to_documents(CONFIG), expected_resources());
    assert_eq!(
        convert_to_documents(&wrap_in_config_map(CONFIG)),
        expected_resources()
    );
    // The ConfigMap in the form that `kubectl get -o json` prints.
    let json = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "data": {"config": CONFIG},
        "metadata": {"name": "config", "namespace": "metallb-system"},
    });
    assert_eq!(
        convert_to_documents(&json.to_string()),
        expected_resources()
    );
}

#[test]
fn converted_resources_load_as_the_same_pools_as_the_config_map() {
    let text = convert_file("config.yaml", CONFIG).expect("converts").yaml;
    let load = |text: &str| {
        let loaded = crate::manifest::parse("x.yaml", text).expect("valid");
        (loaded.desired.pools, loaded.desired.l2_advertisements)
    };
    assert_eq!(load(&text), load(&wrap_in_config_map(CONFIG)));
}

#[test]
fn resources_inherit_the_config_map_namespace_and_other_kinds_are_skipped() {
    let text =
        wrap_in_config_map("address-pools: [{name: a, protocol: layer2, addresses: [10.0.0.0/8]}]")
            .replace("namespace: metallb-system", "namespace: lan");
    let text = format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: lan}}\n---\n{text}");
    let documents = convert_to_documents(&text);
    assert_eq!(documents[0]["metadata"]["namespace"], "lan");
    let notes = convert_file("config.yaml", &text)
        .expect("converts")
        .warnings;
    assert_eq!(
        notes[0].to_string(),
        "config.yaml:1: Namespace lan: left out: it is not a ConfigMap"
    );
}

#[test]
fn long_names_are_truncated_and_ambiguous_yaml_strings_are_quoted() {
    let long = "a-".repeat(40);
    let text = format!(
        "address-pools: [{{name: {long}, protocol: layer2, addresses: [10.0.0.0/8]}}]\n\
         bgp-communities: {{'on': '1:2', 'null': 'yes'}}\n"
    );
    let documents = convert_to_documents(&text);
    let name = documents[0]["metadata"]["name"].as_str().expect("a name");
    assert_eq!(name.len(), 63);
    let yaml = convert_file("config.yaml", &text).expect("converts").yaml;
    for word in ["\"on\"", "\"yes\"", "\"null\"", "1:2"] {
        let single = word.replace('"', "'");
        assert!(
            yaml.contains(word) || yaml.contains(&single),
            "{word} in {yaml}"
        );
    }
}

#[test]
fn every_error_is_reported_with_its_line_in_the_file() {
    let error_for = |text: &str| {
        let error = convert_file("config.yaml", text).expect_err("the configuration is invalid");
        error.to_string()
    };
    let pool = "address-pools:\n- name: a\n  protocol: layer2\n  addresses: [10.0.0.0/8]\n  \
                bgp-advertisements: []\n";
    for [old, new, line, expected_message] in parse_test_case_table(
        "layer2 | layer3 | 2 | pool a: protocol `layer3` does not exist; write layer2 or bgp
        name: a | name: '12' | 2 | `12` cannot be turned into a name that Kubernetes accepts; use
        10.0.0.0/8 | 10.0.0.0/99 | 2 | spec.addresses: `10.0.0.0/99` is neither a network
        [10.0.0.0/8] | [] | 2 | spec.addresses is empty; name at least one range
        addresses | adresses | 4 | unknown field
        protocol: layer2 | auto-assign: true | 2 | missing field
        : [] | : [{localpref: 1}] | 2 | pool a has protocol layer2, but also bgp-advertisements; remove them",
    ) {
        let text = pool.replace(old, new);
        let (bare_error, config_map_error) = (error_for(&text), error_for(&wrap_in_config_map(&text)));
        assert!(bare_error.contains(expected_message), "{bare_error}");
        assert!(bare_error.starts_with(&format!("config.yaml:{line}: ")), "{bare_error}");
        // The ConfigMap has seven lines before the configuration text.
        let line = line.parse::<u8>().expect("a line") + 7;
        assert!(
            config_map_error.starts_with(&format!("config.yaml:{line}: ")),
            "{config_map_error}"
        );
    }
    let peer = "peers:\n- {my-asn: 1, peer-asn: 1, peer-address: 10.0.0.1}\n- my-asn: 1\n  \
                peer-asn: 1\n  peer-address: 10.0.0.2\n";
    for [extra_field, expected_message] in parse_test_case_table(
        "hold-time: 90 | hold-time: `90` is not a duration; write it as 90s
        hold-time: 2s | hold-time 2s is too short; write 0s for no limit, or at least 3s
        router-id: nuc01 | router-id `nuc01` is not an IP address; write it as
        bfd-profile: none | bfd-profile none does not exist; name one of bfd-profiles",
    ) {
        let text = error_for(&format!("{peer}  {extra_field}\n"));
        assert!(text.starts_with("config.yaml:3: "), "{text}");
        assert!(
            text.contains(&format!("peer2: {expected_message}")),
            "{text}"
        );
    }
    let no_config = "it has no MetalLB configuration";
    assert!(error_for("").contains(no_config));
    assert!(
        error_for("apiVersion: v1\nkind: Namespace\nmetadata: {name: lan}\n").contains(no_config)
    );
    assert!(
        error_for(&wrap_in_config_map("").replace("config: |", "other: |"))
            .contains("data.config is missing")
    );
    assert!(error_for("just text").starts_with("config.yaml:1: "));
}

#[test]
fn error_messages_never_contain_the_password() {
    let text = "peers:\n- my-asn: 1\n  peer-asn: one\n  password: hunter2\n  peer-address: x\n";
    let error = convert_file("config.yaml", text)
        .expect_err("refused")
        .to_string();
    assert!(!error.contains("hunter2"), "{error}");
    let text = "peers:\n- my-asn: 1\n  password: {a: hunter2}\n";
    let error = convert_file("config.yaml", text)
        .expect_err("refused")
        .to_string();
    assert!(!error.contains("hunter2"), "{error}");
}
