//! What the agent remembers over its own restart and the machine's: who was drained by
//! hand, who was healthy, who was given which address.
//!
//! One small file of JSON in the state directory, replaced as a whole.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io::{self, Write},
    net::SocketAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use lb_model::ServiceName;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::drain::Target;
use crate::{
    ipam::{DhcpLease, Ledger},
    membership::Features,
};

/// Where the state directory is unless told otherwise: it outlives a reboot.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/naru";
/// Name of the file in the state directory.
const FILE: &str = "state.json";
/// Name of the last one that could not be read whole.
const DAMAGED: &str = "state.json.damaged";

/// What is remembered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Memory {
    /// Backends that `naru drain` took out.
    pub(super) drained: BTreeSet<Target>,
    /// What was found of those that are checked: after a restart nobody is taken for
    /// healthy, or for new, who is not.
    pub(super) health: Vec<Remembered>,
    /// Where other nodes were met by gossip, by name.
    #[serde(rename = "met")]
    pub(super) peers: BTreeMap<String, SocketAddr>,
    /// Those of them that take packets inside others.
    pub(super) tunnels: BTreeSet<String>,
    /// The features that each peer announced. Release dfde454 reads only `tunnels`.
    pub(super) features: BTreeMap<String, Features>,
    /// What was given out of pools, so that no address moves because of a restart.
    pub(super) addresses: Ledger,
    /// DHCP leases by client: they stay valid while the server is away.
    pub(super) leases: BTreeMap<String, DhcpLease>,
}

/// An endpoint of a service, and whether it was healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remembered {
    pub(super) service: ServiceName,
    pub(super) endpoint: SocketAddr,
    pub(super) healthy: bool,
}

/// A field of the file; nothing where it cannot be read.
fn part<T: DeserializeOwned + Default>(fields: &Map<String, Value>, name: &str) -> T {
    let value = fields.get(name).cloned().unwrap_or_default();
    serde_json::from_value(value).unwrap_or_default()
}

/// Why the file cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub(super) struct MemoryError {
    path: PathBuf,
    source: io::Error,
}

impl Memory {
    /// Reads what the last agent left; nothing where there was none. Of a file that is damaged, or of a
    /// later version, what can be read counts, and the file is kept beside the next one.
    pub(super) fn load(state_dir: &Path) -> (Self, Option<MemoryError>) {
        let path = state_dir.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (Self::default(), None);
            }
            Err(source) => return (Self::default(), Some(MemoryError { path, source })),
        };
        let error = match serde_json::from_slice(&bytes) {
            Ok(memory) => return (memory, None),
            Err(error) => error,
        };
        let fields: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
        let memory = Self {
            drained: part(&fields, "drained"),
            health: part(&fields, "health"),
            peers: part(&fields, "met"),
            tunnels: part(&fields, "tunnels"),
            features: part(&fields, "features"),
            addresses: part(&fields, "addresses"),
            leases: part(&fields, "leases"),
        };
        let source = match fs::rename(&path, state_dir.join(DAMAGED)) {
            Ok(()) => error.into(),
            Err(error) => error,
        };
        (memory, Some(MemoryError { path, source }))
    }

    /// Replaces the file: who reads it finds the old text or the new one, whatever
    /// happens meanwhile.
    pub(super) fn save(&self, state_dir: &Path) -> Result<(), MemoryError> {
        let path = state_dir.join(FILE);
        let draft = state_dir.join(format!(".{FILE}.new"));
        let write = || -> io::Result<()> {
            // For root alone, as it names pods.
            let mut dir = DirBuilder::new();
            dir.recursive(true).mode(0o700).create(state_dir)?;
            let mut file = File::create(&draft)?;
            serde_json::to_writer_pretty(&mut file, self)?;
            file.write_all(b"\n")?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            File::open(state_dir)?.sync_all()
        };
        write().map_err(|source| MemoryError { path, source })
    }
}

#[cfg(test)]
mod tests {
    use lb_model::BalancerName;
    use lb_source::manifest;

    use super::*;
    use crate::ipam::{self, Authority};

    #[test]
    fn what_was_saved_is_loaded_and_what_is_broken_is_named() {
        let dir = tempfile::tempdir().expect("directory");
        let load = || {
            let (memory, error) = Memory::load(dir.path());
            assert!(error.is_none(), "{error:?}");
            memory
        };
        assert_eq!(load(), Memory::default(), "nothing yet");
        let drained = ["10.0.0.1:80", "10.0.0.2", "default/web-0"];
        let memory = Memory {
            drained: drained.map(|text| text.parse().expect("target")).into(),
            health: vec![Remembered {
                service: ServiceName("-/web:80".to_owned()),
                endpoint: "10.0.0.1:80".parse().expect("address"),
                healthy: false,
            }],
            peers: BTreeMap::from([(
                "nuc02".to_owned(),
                "192.168.56.102:7947".parse().expect("address"),
            )]),
            tunnels: ["nuc02".to_owned()].into(),
            features: [("nuc02".to_owned(), Features::supported())].into(),
            addresses: serde_json::from_str(
                r#"{"clock": 2, "entries": {"default/web": {"generation": 1, "stamp": 2,
                    "addresses": ["10.0.0.9"], "pool": "first", "released": false}}}"#,
            )
            .expect("ledger"),
            leases: [("lan/default/web".to_owned(), DhcpLease::default())].into(),
        };
        memory.save(dir.path()).expect("saved");
        let new = dir.path().join("a/b");
        memory
            .save(&new)
            .expect("saved where there was no directory");
        assert_eq!(Memory::load(&new).0, memory);
        memory.save(dir.path()).expect("saved again");
        assert_eq!(load(), memory);
        // Of a later version, or damaged: what can be read counts, and the file is kept.
        let file = dir.path().join(FILE);
        let later = r#"{"met": [], "drained": ["10.0.0.2"]}"#;
        for (text, drained) in [(later, 1), ("{", 0), ("", 0)] {
            fs::write(&file, text).expect("write");
            let (read, error) = Memory::load(dir.path());
            assert_eq!(read.drained.len(), drained, "{text}");
            let error = error.expect("damaged").to_string();
            assert!(error.contains("state.json: "), "{error}");
            let kept = fs::read_to_string(dir.path().join(DAMAGED)).expect("kept");
            assert_eq!((&*kept, file.exists()), (text, false));
        }
    }

    /// As the first release wrote it (4b4955e), on one of three nodes.
    #[test]
    fn a_file_of_the_first_release_opens_with_every_address_where_it_was() {
        let memory: Memory = serde_json::from_str(include_str!("persist/format-1.json")).unwrap();
        assert_eq!(memory.peers.len(), 2);
        let pool = "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {name: lan}\n\
                    spec: {addresses: [192.168.56.20-192.168.56.22]}\n";
        let service = |name: &str| {
            format!(
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
                 spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}\n"
            )
        };
        // By its name one comes first that is new.
        let services = ["aaa", "alpha", "beta", "gamma"].map(service).concat();
        let loaded = manifest::parse("world.yaml", &format!("{pool}{services}")).unwrap();
        let assigned = ipam::assign(&loaded.desired, &memory.addresses, Authority::This);
        let has = |name: &str| {
            let addresses = assigned
                .addresses
                .get(&BalancerName(format!("default/{name}")));
            addresses.map(|it| it.iter().map(ToString::to_string).collect::<String>())
        };
        let all = ["alpha", "beta", "gamma", "aaa"].map(has);
        let expected = ["192.168.56.21", "192.168.56.20", "192.168.56.22"];
        assert_eq!(all[..3], expected.map(|it| Some(it.to_owned())));
        assert_eq!(all[3], None);
    }

    #[test]
    fn golden_state_file_survives_a_round_trip() {
        let golden = include_str!("../../../tests/formats/state.json");
        let parsed: Memory = serde_json::from_str(golden).unwrap();
        let expected: Value = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
    }
}
