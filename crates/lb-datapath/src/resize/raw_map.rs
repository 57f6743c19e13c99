//! Reads and writes a hash map or array as bytes, whatever its types.
#![allow(unsafe_code, reason = "system calls")]

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
    path::Path,
};

use aya::maps::{MapData, MapType};
use aya_obj::generated::bpf_cmd;

use crate::{
    error::{DatapathError, Result},
    kernel::syscall::{call_bpf, create_zeroed_attr},
};

/// A handle to a BPF hash map or array whose keys and values are accessed as bytes. The map must not be
/// per-CPU.
pub(super) struct RawMap {
    name: &'static str,
    data: MapData,
    pub(crate) map_type: MapType,
    pub(crate) capacity: usize,
    key_size: usize,
    value_size: usize,
}

/// The keys and values of a map, each in one buffer.
pub(super) struct RawEntries {
    keys: Vec<u8>,
    values: Vec<u8>,
    key_and_value_size: (usize, usize),
    /// Whether `keys` and `values` hold all entries of the map.
    pub(super) has_all_map_entries: bool,
}

impl RawEntries {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let keys = self.keys.chunks(self.key_and_value_size.0);
        keys.zip(self.values.chunks(self.key_and_value_size.1))
    }
}

impl RawMap {
    pub(crate) fn open(name: &'static str, pin: &Path) -> Result<Self> {
        let open = || {
            let data = MapData::from_pin(pin)?;
            let info = data.info()?;
            Ok(Self {
                name,
                data,
                map_type: info.map_type()?,
                capacity: info.max_entries() as usize,
                key_size: info.key_size() as usize,
                value_size: info.value_size() as usize,
            })
        };
        open().map_err(DatapathError::from_map_error(name))
    }

    /// Reads up to `limit` entries in one system call. Unlike an iteration by key, this does not
    /// start again when an entry is deleted.
    pub(super) fn read_entries(&self, limit: usize) -> Result<RawEntries> {
        let mut keys = vec![0; limit * self.key_size];
        let mut values = vec![0; limit * self.value_size];
        let mut position = vec![0_u8; self.key_size.max(size_of::<u64>())];
        let mut attr = create_zeroed_attr();
        attr.batch.map_fd = self.data.fd().as_fd().as_raw_fd() as u32;
        attr.batch.out_batch = position.as_mut_ptr() as u64;
        attr.batch.keys = keys.as_mut_ptr() as u64;
        attr.batch.values = values.as_mut_ptr() as u64;
        attr.batch.count = limit as u32;
        // SAFETY: the buffers have room for a position and for `count` keys and values.
        let read = unsafe { call_bpf(bpf_cmd::BPF_MAP_LOOKUP_BATCH, &mut attr) };
        let has_all_map_entries = !self.convert_result_to_key_found(read)?;
        // SAFETY: the member consists of integers.
        let count = unsafe { attr.batch.count } as usize;
        keys.truncate(count * self.key_size);
        values.truncate(count * self.value_size);
        Ok(RawEntries {
            keys,
            values,
            key_and_value_size: (self.key_size, self.value_size),
            has_all_map_entries,
        })
    }

    /// Fills this array from a smaller one, by repeating each element. A hash that is scaled to the
    /// length of the array thus finds the same value in both.
    pub(super) fn stretch_array_from(&self, source: &Self) -> Result<()> {
        let factor = self.capacity / source.capacity;
        let mut values = Vec::with_capacity(self.capacity * self.value_size);
        for (_, value) in source.read_entries(source.capacity)?.iter() {
            (0..factor).for_each(|_| values.extend_from_slice(value));
        }
        let keys = Vec::from_iter(0..(values.len() / self.value_size) as u32);
        let mut attr = create_zeroed_attr();
        attr.batch.map_fd = self.data.fd().as_fd().as_raw_fd() as u32;
        attr.batch.keys = keys.as_ptr() as u64;
        attr.batch.values = values.as_ptr() as u64;
        attr.batch.count = keys.len() as u32;
        // SAFETY: the buffers hold `count` indices and values, and the kernel only reads them.
        let written = unsafe { call_bpf(bpf_cmd::BPF_MAP_UPDATE_BATCH, &mut attr) };
        self.convert_result_to_key_found(written).map(drop)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let (is_found, value) =
            self.run_bpf_command_on_entry(bpf_cmd::BPF_MAP_LOOKUP_ELEM, key, Some(&[]))?;
        Ok(is_found.then_some(value))
    }

    /// Stores an entry. A short `value` is padded with zeros.
    pub(crate) fn set(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.run_bpf_command_on_entry(bpf_cmd::BPF_MAP_UPDATE_ELEM, key, Some(value))
            .map(drop)
    }

    pub(crate) fn remove(&self, key: &[u8]) -> Result<()> {
        self.run_bpf_command_on_entry(bpf_cmd::BPF_MAP_DELETE_ELEM, key, None)
            .map(drop)
    }

    /// Runs the `bpf(2)` command `command` on the map entry with `key`. Returns whether the key was
    /// found, and the contents of the `value` buffer after the call, which a lookup fills.
    fn run_bpf_command_on_entry(
        &self,
        command: bpf_cmd,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(bool, Vec<u8>)> {
        let key = pad_with_zeros(key, self.key_size);
        let mut value = value.map(|value| pad_with_zeros(value, self.value_size));
        let mut attr = create_zeroed_attr();
        attr.__bindgen_anon_2.map_fd = self.data.fd().as_fd().as_raw_fd() as u32;
        attr.__bindgen_anon_2.key = key.as_ptr() as u64;
        if let Some(value) = &mut value {
            attr.__bindgen_anon_2.__bindgen_anon_1.value = value.as_mut_ptr() as u64;
        }
        // SAFETY: both buffers have the sizes of the map's key and value.
        let result = unsafe { call_bpf(command, &mut attr) };
        Ok((
            self.convert_result_to_key_found(result)?,
            value.unwrap_or_default(),
        ))
    }

    /// Converts the result of a map command into whether the key was found. Any failure other than
    /// `ENOENT` becomes an error that names the map.
    fn convert_result_to_key_found<T>(&self, result: io::Result<T>) -> Result<bool> {
        match result {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(DatapathError::Map {
                map: self.name,
                reason: error.to_string(),
            }),
        }
    }
}

fn pad_with_zeros(bytes: &[u8], size: usize) -> Vec<u8> {
    let (mut padded, len) = (vec![0; size], bytes.len().min(size));
    padded[..len].copy_from_slice(&bytes[..len]);
    padded
}
