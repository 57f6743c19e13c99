//! Helpers for the BPF program under test: decoding its return values, opening its pinned maps and
//! comparing frames.

use std::{fmt::Write, path::PathBuf, time::Duration};

use aya::maps::{Map, MapData, MapError};
use lb_common::Hook;

/// The action that the program returns for a frame, independent of the numeric XDP or TC code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HookAction {
    Pass,
    Drop,
    /// Transmitted on the ingress interface (`XDP_TX`).
    Tx,
    /// Redirected to an interface (`XDP_REDIRECT` or `TC_ACT_REDIRECT`).
    Redirect,
}

impl HookAction {
    pub(crate) fn from_return_code(hook: Hook, action: u32) -> Self {
        match (hook == Hook::Xdp, action) {
            (true, 1) | (false, 2) => Self::Drop,
            (true, 2) | (false, u32::MAX) => Self::Pass,
            (true, 3) => Self::Tx,
            (true, 4) | (false, 7) => Self::Redirect,
            _ => panic!("{}: action {action}", hook.name()),
        }
    }
}

/// A bpffs directory for pinned maps and programs, removed on drop. It must be dropped after the
/// datapath that uses it.
pub(crate) struct PinDir(pub(crate) PathBuf);

impl PinDir {
    /// Returns all maps of the datapath.
    pub(crate) fn list_maps(&self) -> Vec<aya::maps::MapInfo> {
        let dirs = [self.maps_dir(), self.agent_maps_dir()].into_iter();
        let entries = dirs.flat_map(|dir| std::fs::read_dir(dir).unwrap());
        entries
            .map(|entry| aya::maps::MapInfo::from_pin(entry.unwrap().path()).unwrap())
            .collect()
    }

    /// Chooses a unique pin directory for a test tier and checks that the kernel can load the
    /// datapath.
    pub(crate) fn new(tier: &str, number: u32) -> Self {
        let name = format!("naru-{tier}-{}-{number}", std::process::id());
        let dir = PathBuf::from("/sys/fs/bpf").join(name);
        lb_datapath::check_bpf_prerequisites(&dir).expect("this kernel cannot load the program");
        Self(dir)
    }

    /// Returns the directory of the pinned maps, which is named after the ABI version.
    pub(crate) fn maps_dir(&self) -> PathBuf {
        lb_datapath::maps_dir(&self.0)
    }

    /// Returns the directory of the maps that each agent creates anew.
    pub(crate) fn agent_maps_dir(&self) -> PathBuf {
        self.0.join("v1")
    }

    pub(crate) fn open_map_data(&self, name: &str) -> MapData {
        MapData::from_pin(self.maps_dir().join(name)).expect("cannot open the pinned map")
    }

    /// Opens the pinned map `name` as the typed map `M`.
    pub(crate) fn open_map<M: TryFrom<Map, Error = MapError>>(&self, name: &str) -> M {
        let map = Map::from_map_data(self.open_map_data(name)).expect("unknown map type");
        map.try_into().expect("the map has a different type")
    }

    /// Opens the map `name` among those that each agent creates anew.
    pub(crate) fn open_agent_map<M: TryFrom<Map, Error = MapError>>(&self, name: &str) -> M {
        self.open_map(&self.agent_maps_dir().join(name).to_string_lossy())
    }
}

impl Drop for PinDir {
    fn drop(&mut self) {
        if let Err(error) = lb_datapath::detach_and_unpin_all(&self.0) {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}

/// Formats the headers and bytes of two frames, and the offsets at which they differ, for a failure
/// message.
pub(crate) fn describe_frame_difference(expected: &[u8], actual: &[u8]) -> String {
    let mut text = String::new();
    for (label, bytes) in [("expected", expected), ("actual", actual)] {
        let _ = match etherparse::PacketHeaders::from_ethernet_slice(bytes) {
            Ok(packet) => writeln!(text, "{label} {:?}\n  {:?}", packet.net, packet.transport),
            Err(error) => writeln!(text, "{label} {error}"),
        };
        let _ = writeln!(text, "  {} bytes: {bytes:02x?}", bytes.len());
    }
    let differs_at = |offset: &usize| expected.get(*offset) != actual.get(*offset);
    let offsets = (0..expected.len().max(actual.len())).filter(differs_at);
    let offsets: Vec<_> = offsets.take(24).collect();
    text + &format!("the frames differ at offsets {offsets:?}\n")
}

/// The time at which the simulated clock of each test starts. It is the beginning of a tick.
pub(crate) const START_TIME: Duration = Duration::from_nanos(1000 << 30);
