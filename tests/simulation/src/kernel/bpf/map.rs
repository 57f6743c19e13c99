//! BPF maps of a host with one CPU. The agent and the programs use the same single operations.

use std::{collections::BTreeMap, fs::File, ops::Bound, ptr};

use aya_obj::generated::{BPF_F_MMAPABLE, bpf_map_type::*};
use memmap2::{MmapOptions, MmapRaw};
use nix::{
    errno::Errno,
    sys::memfd::{MFdFlags, memfd_create},
    unistd::{SysconfVar, sysconf},
};

use crate::kernel::CallResult;

const ONLY_IF_ABSENT: u64 = 1;
const ONLY_IF_PRESENT: u64 = 2;
const RING_HEADER_LEN: usize = 8;

/// The start of the attributes of `BPF_MAP_CREATE`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct MapDefinition {
    pub(super) kind: u32,
    pub(super) key_size: u32,
    pub(super) value_size: u32,
    pub(super) max_entries: u32,
    pub(super) flags: u32,
}

pub(crate) struct Map {
    pub(super) definition: MapDefinition,
    /// The memory of an array or a ring buffer.
    memory: Option<MmapRaw>,
    /// The file behind `memory`, if the agent may map it too.
    shared_memory: Option<File>,
    /// The values of any other map. They are never freed, because a program may still point to one.
    values_by_key: BTreeMap<Vec<u8>, *mut u8>,
}

fn page_size() -> usize {
    sysconf(SysconfVar::PAGE_SIZE).unwrap().unwrap() as usize
}

impl MapDefinition {
    const fn is_array(self) -> bool {
        self.kind == BPF_MAP_TYPE_ARRAY as u32 || self.kind == BPF_MAP_TYPE_PERCPU_ARRAY as u32
    }

    const fn stride(self) -> usize {
        (self.value_size as usize).next_multiple_of(8)
    }
}

impl Map {
    pub(super) fn new(definition: MapDefinition) -> Self {
        let (capacity, is_ring) = (
            definition.max_entries as usize,
            definition.kind == BPF_MAP_TYPE_RINGBUF as u32,
        );
        let len = match is_ring {
            // Each position has a page, and the data appear twice, so that no record wraps around.
            true => Some(2 * page_size() + 2 * capacity),
            false => (definition.is_array()).then(|| capacity * definition.stride()),
        };
        let shared_len = len.filter(|_| is_ring || definition.flags & BPF_F_MMAPABLE != 0);
        let shared_memory = shared_len.map(|len| {
            let file = File::from(memfd_create(c"map", MFdFlags::MFD_CLOEXEC).unwrap());
            file.set_len(len as u64).unwrap();
            file
        });
        let memory = len.map(|len| match &shared_memory {
            Some(file) => MmapOptions::new().len(len).map_raw(file).unwrap(),
            None => MmapOptions::new().len(len).map_anon().unwrap().into(),
        });
        Self {
            definition,
            memory,
            shared_memory,
            values_by_key: BTreeMap::new(),
        }
    }

    pub(crate) const fn shared_memory(&self) -> Option<&File> {
        self.shared_memory.as_ref()
    }

    /// Returns the address of the value for `key`.
    pub(super) fn look_up(&self, key: &[u8]) -> Option<*mut u8> {
        if let Some(memory) = &self.memory {
            let index = u32::from_ne_bytes(*key.first_chunk()?);
            let offset = index as usize * self.definition.stride();
            return (index < self.definition.max_entries)
                .then(|| memory.as_mut_ptr().wrapping_add(offset));
        }
        if self.definition.kind != BPF_MAP_TYPE_LPM_TRIE as u32 {
            return self.values_by_key.get(key).copied();
        }
        let prefix_len = |key: &[u8]| u32::from_ne_bytes(*key.first_chunk().unwrap()) as usize;
        let bit = |key: &[u8], index: usize| key[4 + index / 8] >> (7 - index % 8) & 1;
        let matching = self.values_by_key.iter().filter(|(prefix, _)| {
            prefix_len(prefix) <= prefix_len(key)
                && (0..prefix_len(prefix)).all(|index| bit(prefix, index) == bit(key, index))
        });
        let longest = matching.max_by_key(|(prefix, _)| prefix_len(prefix));
        longest.map(|(_, value)| *value)
    }

    pub(super) fn update(&mut self, key: &[u8], value: &[u8], flags: u64) -> CallResult<()> {
        let target = match self.definition.is_array() {
            true => self.look_up(key).ok_or(Errno::E2BIG)?,
            false => self.allocate_value(key, flags)?,
        };
        // SAFETY: the target has room for a value.
        unsafe { ptr::copy(value.as_ptr(), target, value.len()) };
        Ok(())
    }

    fn allocate_value(&mut self, key: &[u8], flags: u64) -> CallResult<*mut u8> {
        let is_full = self.values_by_key.len() >= self.definition.max_entries as usize;
        match (self.values_by_key.contains_key(key), flags & 3) {
            (true, ONLY_IF_ABSENT) => return Err(Errno::EEXIST),
            (false, ONLY_IF_PRESENT) => return Err(Errno::ENOENT),
            (false, _) if is_full && self.definition.kind == BPF_MAP_TYPE_LRU_HASH as u32 => {
                self.values_by_key.pop_first();
            }
            (false, _) if is_full => return Err(Errno::E2BIG),
            _ => {}
        }
        let value = vec![0_u64; self.definition.stride() / 8].leak();
        (self.values_by_key).insert(key.to_vec(), value.as_mut_ptr().cast());
        Ok(value.as_mut_ptr().cast())
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> CallResult<()> {
        let removed = self.values_by_key.remove(key);
        removed.map(drop).ok_or(Errno::ENOENT)
    }

    /// Returns the key that follows `key`. A missing key is followed by the first.
    pub(super) fn find_next_key(&self, key: Option<&[u8]>) -> Option<Vec<u8>> {
        if self.definition.is_array() {
            let next = key.map_or(0, |key| u32::from_ne_bytes(*key.first_chunk().unwrap()) + 1);
            return (next < self.definition.max_entries).then(|| next.to_ne_bytes().to_vec());
        }
        let present = key.filter(|key| self.values_by_key.contains_key(*key));
        let later = (
            present.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let mut entries = self.values_by_key.range::<[u8], _>(later);
        entries.next().map(|(key, _)| key.clone())
    }

    /// Appends a record to a ring buffer.
    pub(super) fn output(&mut self, record: &[u8]) -> CallResult<()> {
        let (memory, page) = (self.memory.as_ref().unwrap(), page_size());
        // SAFETY: the mapping lives as long as `self`, and the agent does not run meanwhile.
        let bytes = unsafe { std::slice::from_raw_parts_mut(memory.as_mut_ptr(), memory.len()) };
        let [consumed, produced] =
            [0, page].map(|offset| usize::from_ne_bytes(*bytes[offset..].first_chunk().unwrap()));
        let capacity = self.definition.max_entries as usize;
        let end = produced + (RING_HEADER_LEN + record.len()).next_multiple_of(8);
        if end - consumed > capacity {
            return Err(Errno::EAGAIN);
        }
        let header = (record.len() as u64).to_le_bytes();
        for (position, byte) in (produced..).zip(header.iter().chain(record)) {
            let offset = 2 * page + position % capacity;
            (bytes[offset], bytes[offset + capacity]) = (*byte, *byte);
        }
        bytes[page..page + 8].copy_from_slice(&end.to_ne_bytes());
        Ok(())
    }
}
