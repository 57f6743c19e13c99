//! Mocks of the map types in `aya_ebpf::btf_maps`. All maps stay empty, except per-CPU arrays,
//! which the program uses as scratch memory.

use std::{cell::UnsafeCell, marker::PhantomData, sync::OnceLock};

/// Mock of a per-CPU array, used for scratch memory and counters. Its values start as zeros.
pub struct PerCpuArray<V, const N: usize>(OnceLock<Box<[UnsafeCell<V>]>>);

// SAFETY: fuzz targets run only one program at a time.
unsafe impl<V, const N: usize> Sync for PerCpuArray<V, N> {}

impl<V, const N: usize> PerCpuArray<V, N> {
    #[allow(clippy::new_without_default)]
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }

    pub fn get_ptr_mut(&self, index: u32) -> Option<*mut V> {
        // SAFETY: map values are integers, or structs and enums for which all zeros is valid.
        let zero = |_| UnsafeCell::new(unsafe { std::mem::zeroed() });
        let values = self.0.get_or_init(|| (0..N).map(zero).collect());
        values.get(index as usize).map(UnsafeCell::get)
    }
}

/// Defines a mock map type that is always empty and has the given methods.
macro_rules! empty {
    ($name:ident<$($param:ident),+> $(, $function:item)*) => {
        pub struct $name<$($param),+, const N: usize, const FLAGS: usize = 0>(
            // The `UnsafeCell` makes the linker place every map in writable memory.
            UnsafeCell<u8>,
            PhantomData<($($param,)+)>,
        );

        // SAFETY: the contents are never read or written.
        unsafe impl<$($param),+, const N: usize, const FLAGS: usize> Sync
            for $name<$($param),+, N, FLAGS> {}

        #[allow(clippy::missing_safety_doc, clippy::new_without_default)]
        impl<$($param),+, const N: usize, const FLAGS: usize> $name<$($param),+, N, FLAGS> {
            pub const fn new() -> Self {
                Self(UnsafeCell::new(0), PhantomData)
            }

            $($function)*
        }
    };
}

macro_rules! empty_hash {
    ($name:ident) => {
        empty! {
            $name<K, V>,
            pub unsafe fn get(&self, _: &K) -> Option<&V> { None },
            pub fn get_ptr(&self, _: &K) -> Option<*const V> { None },
            pub fn get_ptr_mut(&self, _: &K) -> Option<*mut V> { None },
            pub fn insert(&self, _: &K, _: &V, _: u64) -> Result<(), i32> {
                Err(-1)
            },
            pub fn remove(&self, _: &K) -> Result<(), i32> { Err(-1) }
        }
    };
}

empty_hash!(HashMap);
empty_hash!(LruHashMap);
empty! {
    Array<V>,
    pub fn get(&self, _: u32) -> Option<&V> { None },
    pub fn get_ptr(&self, _: u32) -> Option<*const V> { None },
    pub fn get_ptr_mut(&self, _: u32) -> Option<*mut V> { None }
}
empty! {
    ArrayOfMaps<V>,
    pub fn get(&self, _: u32) -> Option<&V> { None }
}
empty! {
    RingBuf<V>,
    pub fn output(&self, _: &V, _: u64) -> Result<(), i32> { Err(-1) }
}
empty! {
    LpmTrie<K, V>,
    pub fn get(&self, _: &lpm_trie::Key<K>) -> Option<&V> { None }
}

/// Mock of a table of programs.
pub struct ProgramArray<const N: usize>(UnsafeCell<u8>);

// SAFETY: the contents are never read or written.
unsafe impl<const N: usize> Sync for ProgramArray<N> {}

impl<const N: usize> ProgramArray<N> {
    #[allow(clippy::new_without_default)]
    pub const fn new() -> Self {
        Self(UnsafeCell::new(0))
    }
}

/// Mock of a map of network devices.
pub struct DevMap<const N: usize>;

impl<const N: usize> DevMap<N> {
    pub fn get_ifindex(&self, _: u32) -> Option<u32> {
        None
    }
}

pub mod lpm_trie {
    //! Mock of aya's key type for longest-prefix-match (LPM) tries.

    /// An address prefix to look up in an LPM trie.
    pub struct Key<K> {
        _prefix: K,
    }

    impl<K> Key<K> {
        pub fn new(_bits: u32, prefix: K) -> Self {
            Self { _prefix: prefix }
        }
    }
}
