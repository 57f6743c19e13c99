//! The gossip options of the command line, and the choice of the address and keys that follows from
//! them.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    time::Duration,
};

use lb_gossip::{GossipKeys, KeyError};
use lb_linux::net::{Link, NetworkSnapshot};

/// The suffix that is appended to the path of the gossip key file to get the path of the optional
/// second gossip key.
const SECOND_KEY_SUFFIX: &str = ".second";

/// Gossip settings, by which the nodes that share virtual IPs find and authenticate each other.
#[derive(Clone, Debug)]
pub(crate) struct GossipOptions {
    /// Path of the file with the shared key that authenticates gossip messages.
    pub key_file: PathBuf,
    /// A copy of the key that serves while `key_file` does not exist, as until the kubelet updates its mount.
    pub initial_key_file: Option<PathBuf>,
    /// The local address for gossip. Defaults to the node's InternalIP, its address in the subnet
    /// of a seed, or else an address of the first uplink that has one.
    pub local_address: Option<IpAddr>,
    /// The UDP port for gossip, both on this node and on the other nodes that the configuration
    /// lists.
    pub port: u16,
    /// Gossip seed addresses to contact in addition to the nodes that the configuration lists.
    pub seed_addresses: Vec<SocketAddr>,
    /// The interval between pings to the owner of a VIP for which this node is next in the election.
    pub heartbeat_interval: Duration,
}

/// The inode, the length and the time of the last change of each key file that exists.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyFileMetadata([Option<(u64, u64, i64, i64)>; 2]);

impl GossipOptions {
    /// Reads the key, and the second key if its file exists.
    pub(crate) fn load_keys(&self) -> Result<GossipKeys, KeyError> {
        let initial = self
            .initial_key_file
            .as_ref()
            .filter(|_| !self.key_file.exists());
        GossipKeys::load_files(initial.unwrap_or(&self.key_file), &self.second_key_file())
    }

    /// Returns a value that changes whenever one of the key files does.
    pub(crate) fn stat_key_files(&self) -> KeyFileMetadata {
        let stat = |path: &PathBuf| {
            let metadata = fs::metadata(path).ok()?;
            Some((
                metadata.ino(),
                metadata.len(),
                metadata.ctime(),
                metadata.ctime_nsec(),
            ))
        };
        KeyFileMetadata([&self.key_file, &self.second_key_file()].map(stat))
    }

    fn second_key_file(&self) -> PathBuf {
        let mut path = self.key_file.clone().into_os_string();
        path.push(SECOND_KEY_SUFFIX);
        path.into()
    }

    /// Chooses the address to gossip from. `internal_ip` is the first address in this node's Node
    /// object, which may be out of date. `uplinks` are the client-facing
    /// interfaces in order of preference.
    pub(crate) fn select_address(
        &self,
        internal_ip: Option<IpAddr>,
        snapshot: &NetworkSnapshot,
        uplinks: &[&Link],
        are_uplinks_named: bool,
    ) -> Option<SocketAddr> {
        let ip = self
            .local_address
            .or(internal_ip.filter(|ip| snapshot.has_address(*ip)))
            .or_else(|| self.find_address_on_link_of_seed(snapshot))
            .or_else(|| find_uplink_address(snapshot, uplinks, are_uplinks_named))
            .or(internal_ip)?;
        Some(SocketAddr::new(ip, self.port))
    }

    /// Returns this host's address on the link that it shares with a gossip seed. Gossip listens on
    /// only one address, and this is the one at which the other nodes contact this node.
    fn find_address_on_link_of_seed(&self, snapshot: &NetworkSnapshot) -> Option<IpAddr> {
        self.seed_addresses.iter().find_map(|seed| {
            let mut links = snapshot.links.values().filter(|link| !link.loopback);
            let link = links.find(|link| snapshot.is_on_link(link.index, seed.ip()))?;
            snapshot.preferred_source_address(link.index, seed.is_ipv6())
        })
    }
}

/// Returns an address of the first uplink that has one. Without an uplink, returns an address only
/// if exactly one NIC has one, because the peers may not reach the others. A tunnel that the user has not
/// named comes last, because a VPN that takes the default route does not lead to the peers.
fn find_uplink_address(
    snapshot: &NetworkSnapshot,
    uplinks: &[&Link],
    are_uplinks_named: bool,
) -> Option<IpAddr> {
    let address_of = |link: &Link| {
        let v4 = snapshot.preferred_source_address(link.index, false);
        v4.or_else(|| snapshot.preferred_source_address(link.index, true))
    };
    let (vpns, others): (Vec<&Link>, Vec<&Link>) = uplinks
        .iter()
        .partition(|link| link.is_tunnel() && !are_uplinks_named);
    let only_card = snapshot
        .find_only_card_with_address()
        .filter(|_| others.is_empty());
    others
        .into_iter()
        .chain(only_card)
        .chain(vpns)
        .find_map(address_of)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_key_file_replaces_the_initial_key_once_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let write_key = |name: &str| {
            let path = dir.path().join(name);
            fs::write(&path, name.repeat(10)).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            path
        };
        let options = GossipOptions {
            key_file: dir.path().join("mounted"),
            initial_key_file: Some(write_key("initial")),
            local_address: None,
            port: 7947,
            seed_addresses: Vec::new(),
            heartbeat_interval: Duration::ZERO,
        };
        let (metadata, keys) = (options.stat_key_files(), options.load_keys().unwrap());
        write_key("mounted");
        assert!(options.stat_key_files() != metadata && options.load_keys().unwrap() != keys);
    }
}
