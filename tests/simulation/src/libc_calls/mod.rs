//! Replaces the functions of libc through which the agent and its libraries reach the kernel. The linker prefers
//! these definitions to libc's. A thread outside the simulation still gets libc's.
//!
//! A variadic function is defined with all its possible arguments, which Linux passes in the same registers.

mod files;
mod sockets;
mod threads;

use crate::kernel::{CallResult, FileId, with_kernel};

/// Defines functions of libc. The body runs for a simulated thread, and may call libc's own function
/// by the name before the semicolon.
macro_rules! replace {
    ($(fn $name:ident($real:ident; $($argument:ident: $kind:ty),*) -> $result:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        #[allow(unused_unsafe, clippy::unused_unit)]
        pub(super) unsafe extern "C" fn $name($($argument: $kind),*) -> $result {
            use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};
            static ORIGINAL: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());
            // SAFETY: libc defines the symbol with this signature, and the caller upholds that function's contract.
            unsafe {
                if ORIGINAL.load(Relaxed).is_null() {
                    let symbol = concat!(stringify!($name), "\0").as_ptr().cast();
                    ORIGINAL.store(nix::libc::dlsym(nix::libc::RTLD_NEXT, symbol), Relaxed);
                }
                let $real = std::mem::transmute::<*mut std::ffi::c_void, unsafe extern "C" fn($($kind),*) -> $result>(
                    ORIGINAL.load(Relaxed),
                );
                match $crate::kernel::is_thread_simulated() {
                    true => $body,
                    false => $real($($argument),*),
                }
            }
        }
    )*};
}
use replace;

fn find_file(descriptor: std::ffi::c_int) -> Option<FileId> {
    with_kernel(|kernel| kernel.files.resolve(descriptor).ok())
}

/// Converts a result to the convention of libc, which returns -1 and sets `errno`.
fn to_c<T: TryFrom<isize, Error: std::fmt::Debug>>(result: CallResult) -> T {
    let value = result.map_or_else(
        |errno| {
            errno.set();
            -1
        },
        |value| value as isize,
    );
    T::try_from(value).unwrap()
}
