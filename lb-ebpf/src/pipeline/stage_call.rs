//! The two ways to call a stage: as a global function of the caller's program, or as a program of its own.
//!
//! The verifier moves a whole program for each instruction that it patches, so its time grows with the square of the
//! size. A separate program is also verified only once for all its callers, and beside the others.
//!
//! A tail call in a BPF function returns to that function's caller. So the callers of a program call a stub, and notice
//! no difference. The frames above a stub must stay below 256 bytes together, and a packet has 33 tail calls.

/// Defines the function or the program `name` for the hook `xdp` or `tc`, and evaluates to a function that calls it.
///
/// A program takes no argument but the context. `missing` is the result of its call if the kernel has emptied the table
/// of stages, as it does when the last pin is deleted.
macro_rules! define_stage {
    (function $hook:ident $name:ident, |$raw:ident $(, $argument:ident)*| $body:expr) => {{
        #[unsafe(no_mangle)]
        #[inline(never)]
        extern "C" fn $name($raw: *mut $crate::pipeline::stage_call::$hook::RawContext $(, $argument: u32)*) -> u32 {
            let $raw = $crate::pipeline::stage_call::mark_as_used($raw);
            $body
        }
        $name
    }};
    (program($missing:expr) xdp $name:ident, |$raw:ident| $body:expr) => {
        define_stage!(@program "xdp.frags", xdp $name, $missing, |$raw| $body)
    };
    (program($missing:expr) tc $name:ident, |$raw:ident| $body:expr) => {
        define_stage!(@program "classifier", tc $name, $missing, |$raw| $body)
    };
    (@program $section:literal, $hook:ident $name:ident, $missing:expr, |$raw:ident| $body:expr) => {{
        use $crate::pipeline::stage_call::$hook::{RawContext, STAGES};

        #[unsafe(no_mangle)]
        #[unsafe(link_section = $section)]
        fn $name($raw: *mut RawContext) -> u32 {
            $body
        }

        // The stub is global, so that no verifier takes `missing` for its only result.
        #[unsafe(no_mangle)]
        #[inline(never)]
        extern "C" fn ${concat(call_, $name)}(raw: *mut RawContext) -> u32 {
            // SAFETY: the pointer is the program's context. A constant index becomes a direct jump.
            unsafe { STAGES.tail_call(raw.cast(), const { lb_common::stage::index_of(stringify!($name)) }) };
            core::hint::black_box($missing)
        }
        ${concat(call_, $name)}
    }};
}
pub(crate) use define_stage;

/// The context and the table of the stages at XDP.
pub mod xdp {
    pub use aya_ebpf::bindings::xdp_md as RawContext;

    pub use crate::maps::XDP_STAGES as STAGES;
}

/// The context and the table of the stages at TC.
pub mod tc {
    pub use aya_ebpf::bindings::__sk_buff as RawContext;

    pub use crate::maps::TC_STAGES as STAGES;
}

/// Makes the context pointer appear used. The compiler would otherwise omit the argument, but the
/// verifier requires it.
#[inline(always)]
pub fn mark_as_used<T>(raw: *mut T) -> *mut T {
    let mut raw = raw;
    // SAFETY: the instruction copies a register onto itself.
    unsafe { core::arch::asm!("{0} = {0}", inout(reg) raw, options(nostack)) };
    raw
}
