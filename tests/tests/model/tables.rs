//! Reads the program's maps and converts their keys and values into the reference model's types.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    os::fd::AsFd,
    sync::atomic::{AtomicU64, Ordering},
};

use aya::maps::{HashMap, MapData};
use lb_common::{FlowOrigin, FlowState, Port, Tuple as Key};
use lb_datapath::StoredFlow;
use memmap2::{MmapOptions, MmapRaw};

use crate::{
    common::program::PinDir,
    reference::entries::{ConnectionState, Flow, Origin},
    wire::Tuple,
};

/// A handle to a pinned BPF hash map.
pub(crate) type PinnedHashMap<K, V> = RefCell<HashMap<MapData, K, V>>;

pub(crate) fn open_hash_map<K: aya::Pod, V: aya::Pod>(
    pin_dir: &PinDir,
    name: &str,
) -> PinnedHashMap<K, V> {
    RefCell::new(pin_dir.open_map(name))
}

/// A memory-mapped BPF array of 64-bit words. The arrays are too large to read with one system call
/// per element.
pub(crate) struct MmapArray {
    mapping: MmapRaw,
    len: usize,
}

impl MmapArray {
    pub(crate) fn open(pin_dir: &PinDir, name: &str, len: usize) -> Self {
        let data = pin_dir.open_map_data(name);
        let bytes = (len * size_of::<u64>()).next_multiple_of(4_096);
        let map = MmapOptions::new().len(bytes).map_raw(&data.fd().as_fd());
        let map = map.expect("cannot mmap the map");
        Self { mapping: map, len }
    }

    fn atomic_word(&self, index: u32) -> &AtomicU64 {
        assert!((index as usize) < self.len, "index out of range");
        let word = self.mapping.as_mut_ptr().cast::<u64>();
        // SAFETY: the index is within the mapping, which is page-aligned and lives as long as
        // `self`. The agent and the program also access the array only in whole words.
        unsafe { AtomicU64::from_ptr(word.add(index as usize)) }
    }

    pub(crate) fn get(&self, index: u32) -> u64 {
        self.atomic_word(index).load(Ordering::Acquire)
    }

    pub(crate) fn set(&self, index: u32, value: u64) {
        self.atomic_word(index).store(value, Ordering::Release);
    }
}

pub(crate) fn clear_map<K: aya::Pod, V: aya::Pod>(table: &PinnedHashMap<K, V>) {
    let mut table = table.borrow_mut();
    let keys: Vec<K> = table
        .keys()
        .map(|key| key.expect("cannot read a key"))
        .collect();
    for key in keys {
        table.remove(&key).expect("cannot remove an entry");
    }
}

pub(crate) fn read_all_entries<V: aya::Pod, T>(
    table: &PinnedHashMap<Key, V>,
    convert: impl Fn(V) -> T,
) -> BTreeMap<Tuple, T> {
    let table = table.borrow();
    let entries = table
        .iter()
        .map(|entry| entry.expect("cannot read an entry"));
    entries
        .map(|(key, value)| (to_model_tuple(&key), convert(value)))
        .collect()
}

pub(crate) fn to_map_key(tuple: &Tuple) -> Key {
    let port = Port::new;
    Key::new(
        tuple.src.into(),
        port(tuple.sport),
        tuple.dst.into(),
        port(tuple.dport),
        tuple.protocol,
    )
}

pub(crate) fn to_model_tuple(key: &Key) -> Tuple {
    Tuple {
        src: key.src.to_ip(),
        sport: key.src_port.get(),
        dst: key.dst.to_ip(),
        dport: key.dst_port.get(),
        protocol: key.protocol,
    }
}

pub(crate) fn to_model_flow(entry: &StoredFlow) -> Flow {
    let snat = entry.snat_endpoint();
    Flow {
        origin: match entry.origin {
            FlowOrigin::External => Origin::External,
            FlowOrigin::Pod => Origin::Pod,
            FlowOrigin::Node => Origin::Node,
        },
        backend_id: entry.flow.backend.0,
        snat: snat.map(|(addr, port)| (addr.to_ip(), port.get())),
        state: to_model_state(entry.flow.state),
        expiry_tick: entry.flow.expires_at_tick,
    }
}

pub(crate) fn to_model_state(state: FlowState) -> ConnectionState {
    let has_flag = |flag: FlowState| state.0 & flag.0 != 0;
    ConnectionState {
        replied: has_flag(FlowState::REPLIED),
        client_confirmed: has_flag(FlowState::CONFIRMED),
        client_fin: has_flag(FlowState::CLIENT_FIN),
        backend_fin: has_flag(FlowState::BACKEND_FIN),
        client_rst: has_flag(FlowState::CLIENT_RST),
        backend_rst: has_flag(FlowState::BACKEND_RST),
        inferred: has_flag(FlowState::INFERRED),
    }
}
