//! Returns freed heap memory to the operating system.
#![allow(unsafe_code, reason = "calls a C library function")]

/// Returns free heap memory to the operating system. Without this, the memory freed after parsing the
/// kernel's BTF would be most of a small agent's footprint. Computing the contents of all BPF maps also
/// leaves as much freed memory behind as those contents take.
///
/// glibc keeps free memory that lies below any live allocation until `malloc_trim(3)` is called.
/// musl has no such call and does not need one: an idle agent uses 4 MiB with either library.
pub fn trim_heap() {
    // SAFETY: `malloc_trim` has no preconditions and does not move allocations.
    #[cfg(target_env = "gnu")]
    unsafe {
        nix::libc::malloc_trim(0)
    };
}
