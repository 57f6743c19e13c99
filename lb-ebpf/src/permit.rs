//! Keeps a dry run from writing a map: each write takes a [`WritePermit`], which a dry run cannot obtain.
//!
//! Without a permit, a [`Guarded`] map yields only shared references and `*const` pointers. The compiler cannot stop a
//! cast of such a pointer. `cast_mut` marks the few writes that a dry run does make: to its workspace, its trace and the
//! cache of the clock, and the atomic addition of 0.

use core::{borrow::Borrow, ffi::c_void};

use aya_ebpf::btf_maps::{
    Array, ArrayOfMaps, DevMap, HashMap, LpmTrie, LruHashMap, PerCpuArray, ProgramArray, RingBuf,
    lpm_trie::Key,
};

/// The proof that the current program run is not a dry run. It has no size, so passing it costs no register.
///
/// A stage that a dry run may reach asks `Headers::write_permit` or `Context::write_permit` for it. All other code
/// gets it from its caller.
#[derive(Clone, Copy)]
pub struct WritePermit(());

impl WritePermit {
    /// Creates a permit without a check.
    ///
    /// # Safety
    ///
    /// The current program run must not be a dry run. Only `naru_tc_ingress` has those.
    #[inline(always)]
    pub const unsafe fn new_unchecked() -> Self {
        Self(())
    }

    /// Makes a pointer into a map value writable.
    #[inline(always)]
    pub const fn unlock<T>(self, value: *const T) -> *mut T {
        value.cast_mut()
    }
}

/// Defines a global BPF function whose first parameter is a [`WritePermit`]. The verifier accepts only scalars and
/// pointers as parameters, so the function is nested in an inline wrapper that takes the permit, and is its only caller.
macro_rules! global_function_with_permit {
    ($(#[$doc:meta])* $visibility:vis fn $name:ident(
        $permit:ident: WritePermit $(, $argument:ident: $type:ty)* $(,)?
    ) -> $output:ty $body:block) => {
        $(#[$doc])*
        #[inline(always)]
        $visibility fn $name(_: WritePermit $(, $argument: $type)*) -> $output {
            #[unsafe(no_mangle)]
            #[inline(never)]
            extern "C" fn $name($($argument: $type),*) -> $output {
                // SAFETY: the only caller has a permit.
                let $permit = unsafe { WritePermit::new_unchecked() };
                $body
            }
            $name($($argument),*)
        }
    };
}
pub(crate) use global_function_with_permit;

/// A map with the methods of aya's type `M`, of which those that can write take a [`WritePermit`].
pub struct Guarded<M: 'static>(&'static M);

impl<M> Guarded<M> {
    /// Wraps a map that no other code can name.
    pub const fn new(map: &'static M) -> Self {
        Self(map)
    }
}

// The methods `get_ptr` do not call aya's of that name, with which some stages need more stack.
impl<V, const N: usize, const FLAGS: usize> Guarded<Array<V, N, FLAGS>> {
    #[inline(always)]
    pub fn get(&self, index: u32) -> Option<&'static V> {
        self.0.get(index)
    }

    #[inline(always)]
    pub fn get_ptr(&self, index: u32) -> Option<*const V> {
        self.0.get_ptr_mut(index).map(<*mut V>::cast_const)
    }

    #[inline(always)]
    pub fn get_ptr_mut(&self, _: WritePermit, index: u32) -> Option<*mut V> {
        self.0.get_ptr_mut(index)
    }
}

impl<V, const N: usize> Guarded<PerCpuArray<V, N>> {
    #[inline(always)]
    pub fn get_ptr(&self, index: u32) -> Option<*const V> {
        self.0.get_ptr_mut(index).map(<*mut V>::cast_const)
    }

    #[inline(always)]
    pub fn get_ptr_mut(&self, _: WritePermit, index: u32) -> Option<*mut V> {
        self.0.get_ptr_mut(index)
    }
}

macro_rules! guard_hash_map {
    ($map:ident) => {
        impl<K, V, const N: usize, const FLAGS: usize> Guarded<$map<K, V, N, FLAGS>> {
            /// # Safety
            ///
            /// The caller must cope with a value that is replaced while it reads it.
            #[inline(always)]
            pub unsafe fn get(&self, key: impl Borrow<K>) -> Option<&'static V> {
                // SAFETY: the caller has the same obligation.
                unsafe { self.0.get(key.borrow()) }
            }

            #[inline(always)]
            pub fn get_ptr(&self, key: impl Borrow<K>) -> Option<*const V> {
                self.0.get_ptr_mut(key.borrow()).map(<*mut V>::cast_const)
            }

            #[inline(always)]
            pub fn insert(
                &self,
                _: WritePermit,
                key: impl Borrow<K>,
                value: impl Borrow<V>,
                flags: u64,
            ) -> Result<(), i32> {
                self.0.insert(key.borrow(), value.borrow(), flags)
            }

            #[inline(always)]
            pub fn remove(&self, _: WritePermit, key: impl Borrow<K>) -> Result<(), i32> {
                self.0.remove(key.borrow())
            }
        }
    };
}
guard_hash_map!(HashMap);
guard_hash_map!(LruHashMap);

impl<V, const N: usize> Guarded<RingBuf<V, N>> {
    #[inline(always)]
    pub fn output(&self, _: WritePermit, record: impl Borrow<V>, flags: u64) -> Result<(), i32> {
        self.0.output(record.borrow(), flags)
    }
}

impl<K, V, const N: usize> Guarded<LpmTrie<K, V, N>> {
    #[inline(always)]
    pub fn get(&self, key: &Key<K>) -> Option<&'static V> {
        self.0.get(key)
    }
}

impl<const N: usize> Guarded<ProgramArray<N>> {
    /// Replaces the calling function with the program at `index`. Returns only if there is none.
    ///
    /// # Safety
    ///
    /// `ctx` must be the context of the running program.
    #[inline(always)]
    pub unsafe fn tail_call(&self, ctx: *mut c_void, index: u32) {
        let table = core::ptr::from_ref(self.0).cast_mut().cast();
        // SAFETY: the caller guarantees the context.
        unsafe { aya_ebpf::helpers::generated::bpf_tail_call(ctx, table, index) };
    }
}

impl Guarded<ArrayOfMaps<DevMap<1>, 1>> {
    #[inline(always)]
    pub fn get(&self, index: u32) -> Option<&'static DevMap<1>> {
        self.0.get(index)
    }
}
