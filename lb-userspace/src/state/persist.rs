//! The state that survives agent restarts and reboots: drained backends, health states, known
//! peers, address allocations and DHCP leases.
//!
//! It is stored in one small JSON file in the state directory, which is replaced atomically.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use lb_group::{
    drain::{DrainTarget, GroupDrains},
    member::ForwardingFeatures,
};
use lb_ipam::{AllocationLedger, DhcpLease};
use lb_linux::atomic_file::{Durability, replace_file};
use lb_model::ServiceName;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

/// The default state directory, whose contents survive a reboot.
pub(crate) const DEFAULT_STATE_DIR: &str = "/var/lib/naru";
/// Name of the state file in the state directory.
const STATE_FILE: &str = "state.json";
/// Name under which the last state file that failed to parse is preserved.
const DAMAGED_STATE_FILE: &str = "state.json.damaged";

/// The contents of `state.json`, which the agent reloads after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PersistedState {
    /// The backends that this node drains, by a `naru drain` for the group or for this node alone.
    #[serde(rename = "drained")]
    pub(crate) drained_backends: BTreeSet<DrainTarget>,
    /// The group's drains that have been applied to `drained_backends`.
    #[serde(skip_serializing_if = "GroupDrains::is_empty")]
    pub(crate) group_drains: GroupDrains,
    /// The last confirmed state of each health-checked endpoint, so that a restarted agent treats
    /// no unhealthy endpoint as healthy or new.
    #[serde(rename = "health")]
    pub(crate) endpoint_health: Vec<PersistedHealth>,
    /// The endpoints whose connections may finish after their removal, whether configured or removed.
    #[serde(rename = "finishable", skip_serializing_if = "Vec::is_empty")]
    pub(crate) finishable_endpoints: Vec<FinishableEndpoint>,
    /// The gossip address of each known peer, by node name.
    #[serde(rename = "met")]
    pub(crate) known_peers: BTreeMap<String, SocketAddr>,
    /// The names of the known peers that accept GUE. Only files without `features` depend on it.
    #[serde(rename = "tunnels", skip_serializing)]
    pub(crate) gue_capable_peers: BTreeSet<String>,
    /// The optional features that each peer node supports, by node name.
    #[serde(rename = "features")]
    pub(crate) peer_features: BTreeMap<String, ForwardingFeatures>,
    /// The peers that do not answer DSR probes, saved so that a restarted agent does not forward to
    /// them by DSR again.
    #[serde(rename = "without_dsr", skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) peers_without_dsr_path: BTreeSet<String>,
    /// Whether DSR needs the GUE tunnel on the LAN, saved so that a restarted agent keeps using it.
    #[serde(
        rename = "behind_netfilter",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub(crate) needs_tunnel_on_link: bool,
    /// Whether the switch filters source MAC addresses, which a restarted agent must know at once.
    #[serde(
        rename = "behind_mac_filter",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub(crate) needs_own_source_mac: bool,
    /// The addresses allocated from pools, saved so that a restart changes no Service's address.
    #[serde(rename = "addresses")]
    pub(crate) address_allocations: AllocationLedger,
    /// The DHCP leases by client name, saved so that they stay usable while the DHCP server is
    /// unreachable.
    #[serde(rename = "leases")]
    pub(crate) dhcp_leases: BTreeMap<String, DhcpLease>,
    /// The size of the flow table that this node has recently needed, if it is more than the initial one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) flow_table_size: Option<u32>,
    /// Whether `naru maintenance on` has taken this node out of the elections.
    #[serde(rename = "maintenance", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) in_maintenance: bool,
}

/// The saved health check state of one endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedHealth {
    pub(crate) service: ServiceName,
    pub(crate) endpoint: SocketAddr,
    pub(crate) healthy: bool,
}

/// An endpoint of a service with `gone_flows: leave`, with the name of its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FinishableEndpoint {
    pub(crate) service: ServiceName,
    pub(crate) endpoint: SocketAddr,
    pub(crate) node: Option<String>,
}

/// Deserializes one top-level field of the state file. Returns the default value if the field is
/// missing or invalid.
fn parse_field_or_default<T: DeserializeOwned + Default>(
    fields: &Map<String, Value>,
    name: &str,
) -> T {
    let value = fields.get(name).cloned().unwrap_or_default();
    serde_json::from_value(value).unwrap_or_default()
}

/// A failure to read or write the state file.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub(crate) struct StateFileError {
    path: PathBuf,
    source: io::Error,
}

impl PersistedState {
    /// Loads the state file, or returns the default state if there is none. If the file is damaged
    /// or from a newer version, returns its readable fields together with an error, and renames it
    /// to `state.json.damaged`.
    pub(crate) fn load(state_dir: &Path) -> (Self, Option<StateFileError>) {
        let path = state_dir.join(STATE_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (Self::default(), None);
            }
            Err(source) => return (Self::default(), Some(StateFileError { path, source })),
        };
        let error = match serde_json::from_slice(&bytes) {
            Ok(persisted) => return (persisted, None),
            Err(error) => error,
        };
        let fields: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
        let persisted = Self {
            drained_backends: parse_field_or_default(&fields, "drained"),
            group_drains: parse_field_or_default(&fields, "group_drains"),
            endpoint_health: parse_field_or_default(&fields, "health"),
            finishable_endpoints: parse_field_or_default(&fields, "finishable"),
            known_peers: parse_field_or_default(&fields, "met"),
            gue_capable_peers: parse_field_or_default(&fields, "tunnels"),
            peer_features: parse_field_or_default(&fields, "features"),
            peers_without_dsr_path: parse_field_or_default(&fields, "without_dsr"),
            needs_tunnel_on_link: parse_field_or_default(&fields, "behind_netfilter"),
            needs_own_source_mac: parse_field_or_default(&fields, "behind_mac_filter"),
            address_allocations: parse_field_or_default(&fields, "addresses"),
            dhcp_leases: parse_field_or_default(&fields, "leases"),
            flow_table_size: parse_field_or_default(&fields, "flow_table_size"),
            in_maintenance: parse_field_or_default(&fields, "maintenance"),
        };
        let source = match fs::rename(&path, state_dir.join(DAMAGED_STATE_FILE)) {
            Ok(()) => error.into(),
            Err(error) => error,
        };
        (persisted, Some(StateFileError { path, source }))
    }

    /// Replaces the state file atomically. A reader sees either the old or the new contents, even
    /// after a crash.
    pub(crate) fn save(&self, state_dir: &Path) -> Result<(), StateFileError> {
        let path = state_dir.join(STATE_FILE);
        let write = || {
            let mut bytes = serde_json::to_vec_pretty(self)?;
            bytes.push(b'\n');
            replace_file(&path, &bytes, 0o666, Durability::Synced)
        };
        write().map_err(|source| StateFileError { path, source })
    }
}

#[cfg(test)]
mod tests {
    use lb_ipam::AllocatorIdentity;
    use lb_model::LoadBalancerName;
    use lb_source::manifest;

    use super::*;

    #[test]
    fn state_file_round_trips_and_a_damaged_file_is_reported_and_preserved() {
        let dir = tempfile::tempdir().expect("directory");
        let load = || {
            let (persisted, error) = PersistedState::load(dir.path());
            assert!(error.is_none(), "{error:?}");
            persisted
        };
        assert_eq!(
            load(),
            PersistedState::default(),
            "a missing file gives the default state"
        );
        let drained = ["10.0.0.1:80", "10.0.0.2", "default/web-0"];
        let persisted = PersistedState {
            flow_table_size: Some(80_000),
            needs_own_source_mac: true,
            drained_backends: drained.map(|text| text.parse().expect("target")).into(),
            group_drains: serde_json::from_str(r#"{"10.0.0.2": {"stamp": 1, "drained": true}}"#)
                .expect("drains"),
            endpoint_health: vec![PersistedHealth {
                service: ServiceName("-/web:80".to_owned()),
                endpoint: "10.0.0.1:80".parse().expect("address"),
                healthy: false,
            }],
            finishable_endpoints: Vec::new(),
            known_peers: BTreeMap::from([(
                "nuc02".to_owned(),
                "192.168.56.102:7947".parse().expect("address"),
            )]),
            gue_capable_peers: BTreeSet::new(),
            peer_features: [(
                "nuc02".to_owned(),
                ForwardingFeatures::default().with_default_dsr(true),
            )]
            .into(),
            address_allocations: serde_json::from_str(
                r#"{"clock": 2, "entries": {"default/web": {"generation": 1, "stamp": 2,
                    "addresses": ["10.0.0.9"], "pool": "first", "released": false}}}"#,
            )
            .expect("ledger"),
            dhcp_leases: [("lan/default/web".to_owned(), DhcpLease::default())].into(),
            peers_without_dsr_path: ["nuc02".to_owned()].into(),
            needs_tunnel_on_link: true,
            in_maintenance: true,
        };
        persisted.save(dir.path()).expect("saved");
        let missing_dir = dir.path().join("a/b");
        persisted
            .save(&missing_dir)
            .expect("saved where there was no directory");
        assert_eq!(PersistedState::load(&missing_dir).0, persisted);
        persisted.save(dir.path()).expect("saved again");
        assert_eq!(load(), persisted);
        // A damaged file, or one from a newer version: the readable fields are used, and the file
        // is preserved.
        let file = dir.path().join(STATE_FILE);
        let newer_version = r#"{"met": [], "drained": ["10.0.0.2"]}"#;
        for (text, drained) in [(newer_version, 1), ("{", 0), ("", 0)] {
            fs::write(&file, text).expect("write");
            let (loaded, error) = PersistedState::load(dir.path());
            assert_eq!(loaded.drained_backends.len(), drained, "{text}");
            let error = error.expect("damaged").to_string();
            assert!(error.contains("state.json: "), "{error}");
            let preserved = fs::read_to_string(dir.path().join(DAMAGED_STATE_FILE))
                .expect("the damaged file is preserved");
            assert_eq!((&*preserved, file.exists()), (text, false));
        }
    }

    /// The fixture was written by the first release (4b4955e), on one node of a three-node cluster.
    #[test]
    fn state_file_in_the_oldest_format_loads_with_all_service_address_assignments() {
        let persisted: PersistedState =
            serde_json::from_str(include_str!("persist/format-1.json")).unwrap();
        assert_eq!(persisted.known_peers.len(), 2);
        let pool = "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {name: lan}\n\
                    spec: {addresses: [192.168.56.20-192.168.56.22]}\n";
        let service = |name: &str| {
            format!(
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
                 spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}\n"
            )
        };
        // `aaa` is new and sorts first, so it would take an address if the saved assignments were
        // ignored.
        let services = ["aaa", "alpha", "beta", "gamma"].map(service).concat();
        let loaded = manifest::parse("world.yaml", &format!("{pool}{services}")).unwrap();
        let assignment = lb_ipam::assign_pool_addresses(
            &loaded.desired,
            &persisted.address_allocations,
            AllocatorIdentity::Standalone,
        );
        let address_of = |name: &str| {
            let addresses = assignment
                .addresses
                .get(&LoadBalancerName(format!("default/{name}")));
            addresses.map(|addresses| {
                addresses
                    .iter()
                    .map(ToString::to_string)
                    .collect::<String>()
            })
        };
        let actual = ["alpha", "beta", "gamma", "aaa"].map(address_of);
        let expected = ["192.168.56.21", "192.168.56.20", "192.168.56.22"];
        assert_eq!(
            actual[..3],
            expected.map(|address| Some(address.to_owned()))
        );
        assert_eq!(actual[3], None);
    }

    #[test]
    fn golden_state_file_survives_a_round_trip() {
        let golden = include_str!("../../../tests/formats/state.json");
        let parsed: PersistedState = serde_json::from_str(golden).unwrap();
        let expected: Value = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
    }

    /// Returns the paths of the values in `stored` that `loaded` lacks.
    fn list_lost_values(path: &str, stored: &Value, loaded: &Value) -> Vec<String> {
        let Some(fields) = stored.as_object() else {
            return Vec::from_iter((stored != loaded).then(|| path.to_owned()));
        };
        let lost = fields
            .iter()
            .map(|(name, value)| list_lost_values(&format!("{path}/{name}"), value, &loaded[name]));
        lost.flatten().collect()
    }

    #[test]
    fn every_value_that_a_release_has_saved_is_loaded() {
        let stored_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/formats/stored");
        let mut keys = BTreeSet::new();
        for commit in [
            "4b4955e", "dfde454", "93d2f48", "925797c", "38a2209", "6483342", "978c2df5",
        ] {
            let bytes = fs::read(stored_dir.join(commit).join(STATE_FILE)).unwrap();
            let state: PersistedState = serde_json::from_slice(&bytes).expect(commit);
            let mut loaded = serde_json::to_value(&state).unwrap();
            loaded["tunnels"] = serde_json::json!(state.gue_capable_peers);
            let stored: Value = serde_json::from_slice(&bytes).unwrap();
            assert_eq!(list_lost_values(commit, &stored, &loaded), [""; 0]);
            keys.extend(stored.as_object().unwrap().keys().cloned());
        }
        assert_eq!(keys.len(), 14, "each field is in some file: {keys:?}");
    }
}
