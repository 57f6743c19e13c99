//! Clears and hashes BPF maps generically, using only their file descriptors and sizes, so that newly added
//! maps are cleared too.
#![allow(
    unsafe_code,
    reason = "there is no safe wrapper of bpf(2) for keys of arbitrary size"
)]

use std::{
    cell::RefCell,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    ptr,
};

use aya::maps::{MapInfo, MapType};
use memmap2::{MmapMut, MmapOptions};
use nix::{errno::Errno, libc};

/// Number of array entries that one batch lookup reads.
const BATCH_SIZE: u32 = 512;

/// In arrays with at least this many entries, clearing stops at the first batch that is all zeros.
const LARGE_ARRAY_LEN: u32 = 1 << 16;

/// The smaller arrays that are also allocated from index 0 upwards.
const DENSE_ARRAYS: [&str; 6] = [
    "BACKENDS",
    "CPU_TRAFFIC",
    "OPEN_FLOWS",
    "PORT_CURSORS",
    "RR_COUNTERS",
    "TRAFFIC",
];

/// Chunk size in bytes for clearing a memory-mapped array value. Only larger values are
/// memory-mapped.
const MMAP_CHUNK_BYTES: usize = 1 << 20;

const BPF_F_MMAPABLE: u32 = 1 << 10;

/// Command numbers of bpf(2).
const BPF_MAP_LOOKUP_ELEM: i64 = 1;
const BPF_MAP_UPDATE_ELEM: i64 = 2;
const BPF_MAP_DELETE_ELEM: i64 = 3;
const BPF_MAP_GET_NEXT_KEY: i64 = 4;
const BPF_MAP_LOOKUP_BATCH: i64 = 24;

/// The layout of `union bpf_attr` for commands on a single map element.
#[repr(C)]
struct ElementAttr {
    map_fd: u32,
    _pad: u32,
    key: u64,
    /// Pointer to the value, or to the next key for BPF_MAP_GET_NEXT_KEY.
    value: u64,
    flags: u64,
}

/// The layout of `union bpf_attr` for batch commands on a map.
#[repr(C)]
struct BatchAttr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    element_flags: u64,
    flags: u64,
}

/// Clears `map`. The flow tables, and with `has_flood_defence` also `DROPPED_SYNS`, are searched to
/// their end, because their entries are scattered by a hash.
pub(crate) fn clear_map(map: &MapInfo, has_flood_defence: bool) {
    let fd = map.fd().unwrap();
    let fd = fd.as_fd();
    let name = map.name_as_str().unwrap_or_default();
    let is_dense = match name {
        "DROPPED_SYNS" => !has_flood_defence,
        "FLOW_TUPLES" | "FLOWS" | "REPLIES" => false,
        _ => map.max_entries() >= LARGE_ARRAY_LEN || DENSE_ARRAYS.contains(&name),
    };
    match map.map_type().unwrap() {
        // Keep the ring buffers to userspace, and the stages.
        MapType::RingBuf | MapType::ProgramArray => {}
        // Packet tests have no sockets and no tether.
        MapType::SkStorage | MapType::SockHash | MapType::ArrayOfMaps => {}
        MapType::Hash | MapType::LruHash | MapType::LpmTrie => clear_hash_map(fd, map.key_size()),
        MapType::Array if name == "AGENT_BLOCK" => {
            map_into_memory(fd, map.value_size() as usize).fill(0);
        }
        MapType::Array if map.value_size() as usize > MMAP_CHUNK_BYTES => {
            clear_mmapped_array(fd, map.value_size());
        }
        MapType::Array => clear_array(fd, map.value_size(), map.max_entries(), is_dense),
        MapType::PerCpuArray => {
            let cpus = aya::util::nr_cpus().unwrap().get();
            let size = map.value_size().next_multiple_of(8) * cpus;
            clear_array(fd, size, map.max_entries(), is_dense);
        }
        other => panic!("map {name}: clearing maps of type {other:?} is not implemented"),
    }
}

/// Returns a hash of the contents of `map`, without what a dry run may write: its own workspace and the cached clock.
/// It covers only the start of a large array that is allocated from index 0 upwards.
pub(crate) fn hash_map_contents(map: &MapInfo) -> u64 {
    const LARGEST_HASHED_BYTES: usize = 4 << 20;
    let fd = map.fd().unwrap();
    let (fd, name) = (fd.as_fd(), map.name_as_str().unwrap());
    let (size, len) = (map.value_size() as usize, map.max_entries() as usize);
    let mut bytes = Vec::new();
    match map.map_type().unwrap() {
        MapType::Hash | MapType::LruHash | MapType::LpmTrie => {
            let (mut key, mut value) = (vec![0_u8; map.key_size() as usize], vec![0_u8; size]);
            let mut previous = ptr::null();
            while run_element_command(BPF_MAP_GET_NEXT_KEY, fd, previous, key.as_mut_ptr()).is_ok()
            {
                previous = key.as_ptr();
                run_element_command(BPF_MAP_LOOKUP_ELEM, fd, previous, value.as_mut_ptr()).unwrap();
                bytes.extend(key.iter().chain(&value));
            }
        }
        MapType::Array if map.map_flags() & BPF_F_MMAPABLE != 0 => {
            return hash_bytes(&map_into_memory(fd, LARGEST_HASHED_BYTES.min(size * len)));
        }
        MapType::Array => {
            bytes.resize(size * len.min(BATCH_SIZE as usize), 0);
            lookup_batch(fd, None, &mut bytes, size);
        }
        MapType::PerCpuArray => {
            let cpus = aya::util::nr_cpus().unwrap().get() as usize;
            bytes.resize(size * cpus * len.min(BATCH_SIZE as usize), 0);
            lookup_batch(fd, None, &mut bytes, size * cpus);
            if name == "CPU_STATE" {
                bytes.truncate(size * cpus * (len - 1));
                bytes
                    .chunks_mut(size)
                    .take(cpus)
                    .for_each(|state| state[..8].fill(0));
            }
        }
        _ => {}
    }
    hash_bytes(&bytes)
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    const PAGE: [u8; 4096] = [0; 4096];
    let pages = bytes.chunks(PAGE.len()).enumerate();
    let used: Vec<_> = pages
        .filter(|(_, page)| **page != PAGE[..page.len()])
        .collect();
    BuildHasherDefault::<DefaultHasher>::default().hash_one(used)
}

fn map_into_memory(map: BorrowedFd<'_>, size: usize) -> MmapMut {
    // SAFETY: no program runs while a test holds the mapping.
    unsafe { MmapOptions::new().len(size).map_mut(&map) }.unwrap()
}

/// Returns the number of keys in a hash map that nobody changes meanwhile.
pub(crate) fn count_keys(map: &MapInfo) -> u64 {
    let (fd, mut count) = (map.fd().unwrap(), 0);
    let mut key = vec![0_u8; map.key_size() as usize];
    let (mut previous, next) = (ptr::null(), key.as_mut_ptr());
    loop {
        match run_element_command(BPF_MAP_GET_NEXT_KEY, fd.as_fd(), previous, next) {
            Err(Errno::ENOENT) => return count,
            result => result.unwrap(),
        }
        (previous, count) = (next, count + 1);
    }
}

fn clear_hash_map(map: BorrowedFd<'_>, key_size: u32) {
    let mut key = vec![0_u8; key_size as usize];
    loop {
        match run_element_command(BPF_MAP_GET_NEXT_KEY, map, ptr::null(), key.as_mut_ptr()) {
            Err(Errno::ENOENT) => return,
            result => result.unwrap(),
        }
        match run_element_command(BPF_MAP_DELETE_ELEM, map, key.as_ptr(), ptr::null_mut()) {
            // An LRU map may have evicted the entry already.
            Err(Errno::ENOENT) => {}
            result => result.unwrap(),
        }
    }
}

/// Zeroes all non-zero values of an array. Large arrays are allocated from index 0 upwards, so the
/// scan stops at a long run of zeros; a full scan would take seconds.
fn clear_array(map: BorrowedFd<'_>, value_size: u32, len: u32, is_dense: bool) {
    // Reuse the buffers: on an emulated CPU, page faults on new buffers would dominate the run
    // time.
    thread_local! {
        static BUFFERS: RefCell<[Vec<u8>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
    }
    let size = value_size as usize;
    BUFFERS.with_borrow_mut(|[zero, values]| {
        let batch_bytes = size * BATCH_SIZE.min(len) as usize;
        zero.resize(zero.len().max(size), 0);
        values.resize(values.len().max(batch_bytes), 0);
        zero_array_in_batches(
            map,
            len,
            is_dense,
            &mut zero[..size],
            &mut values[..batch_bytes],
        );
    });
}

/// Zeroes the single value of an array through mmap, stopping at the first chunk that is all zeros.
fn clear_mmapped_array(map: BorrowedFd<'_>, size: u32) {
    static ZEROS: [u8; MMAP_CHUNK_BYTES] = [0; MMAP_CHUNK_BYTES];
    let mut value = map_into_memory(map, size as usize);
    for chunk in value.chunks_mut(MMAP_CHUNK_BYTES) {
        if *chunk == ZEROS[..chunk.len()] {
            return;
        }
        chunk.fill(0);
    }
}

fn zero_array_in_batches(
    map: BorrowedFd<'_>,
    len: u32,
    is_dense: bool,
    zero: &mut [u8],
    values: &mut [u8],
) {
    let size = zero.len();
    let mut after = None;
    let mut index = 0;
    while index < len {
        let (count, last) = lookup_batch(map, after, values, size);
        let mut dirty = false;
        for value in values.chunks(size).take(count as usize) {
            if value != &*zero {
                let key = u32::to_ne_bytes(index);
                run_element_command(BPF_MAP_UPDATE_ELEM, map, key.as_ptr(), zero.as_mut_ptr())
                    .unwrap();
                dirty = true;
            }
            index += 1;
        }
        if !dirty && is_dense || count == 0 {
            return;
        }
        after = Some(last);
    }
}

/// Reads the next batch of array values after the position `after`. Returns the number of values
/// read and the new position.
pub(crate) fn lookup_batch(
    map: BorrowedFd<'_>,
    after: Option<u32>,
    values: &mut [u8],
    value_size: usize,
) -> (u32, u32) {
    let capacity = values.len() / value_size;
    let mut keys = vec![0_u32; capacity];
    let mut last = 0_u32;
    let mut batch = BatchAttr {
        in_batch: after
            .as_ref()
            .map_or(0, |position| ptr::from_ref(position) as u64),
        out_batch: ptr::from_mut(&mut last) as u64,
        keys: keys.as_mut_ptr() as u64,
        values: values.as_mut_ptr() as u64,
        count: capacity as u32,
        map_fd: map.as_raw_fd().cast_unsigned(),
        element_flags: 0,
        flags: 0,
    };
    match bpf_syscall(BPF_MAP_LOOKUP_BATCH, &mut batch) {
        // ENOENT means that the array ended before the buffer was full.
        Ok(()) | Err(Errno::ENOENT) => (batch.count, last),
        Err(error) => panic!("reading an array: {error}"),
    }
}

fn run_element_command(
    command: i64,
    map: BorrowedFd<'_>,
    key: *const u8,
    value: *mut u8,
) -> Result<(), Errno> {
    let mut attributes = ElementAttr {
        map_fd: map.as_raw_fd().cast_unsigned(),
        _pad: 0,
        key: key as u64,
        value: value as u64,
        flags: 0,
    };
    bpf_syscall(command, &mut attributes)
}

/// Calls bpf(2). `attributes` must have the layout of `union bpf_attr` for `command`, and its
/// pointers must refer to buffers that are large enough for the kernel's reads and writes.
pub(crate) fn bpf_syscall<T>(command: i64, attributes: &mut T) -> Result<(), Errno> {
    let (attributes, size) = (ptr::from_mut(attributes), size_of::<T>());
    // SAFETY: callers guarantee the layout and the buffer sizes documented above.
    Errno::result(unsafe { libc::syscall(libc::SYS_bpf, command, attributes, size) }).map(drop)
}
