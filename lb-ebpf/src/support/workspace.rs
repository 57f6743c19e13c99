//! The per-CPU memory in which the stages of one program run pass data to each other.
//!
//! Each hook has its own. Programs of one hook do not nest on a CPU, because they run with softirqs disabled. The agent
//! refuses the real-time kernels on which that is no protection. Dry runs have another, because Linux 6.1 lets a real
//! packet interrupt a test run.

use lb_common::{CpuState, Hook, Verdict, trace::DRY_RUN_IFINDEX_BIT};

use crate::{
    maps::CPU_STATE,
    packet::{frame::Context, headers::Headers},
    permit::WritePermit,
    support::scratch::Scratch,
};

/// The state of the current packet. Fields hold values from an earlier packet until they are written.
#[repr(C)]
pub struct Workspace {
    pub headers: Headers,
    pub scratch: Scratch,
}

const _: () = assert!(size_of::<Workspace>() <= size_of::<CpuState>());

/// The index in `CPU_STATE` of the first hook's workspace.
const FIRST_INDEX: u32 = 1;

impl Workspace {
    /// Returns the workspace for the packet of `ctx`.
    #[inline(always)]
    pub fn for_packet(ctx: Context<'_>) -> Result<&'static mut Self, Verdict> {
        // SAFETY: the index is that of this packet.
        unsafe { Self::at_index(Self::select_index(ctx)) }
    }

    /// Returns the workspace for the real packets of `hook`. It takes a permit, because its headers would give
    /// one to a dry run.
    #[inline(always)]
    pub fn for_hook(_: WritePermit, hook: Hook) -> Result<&'static mut Self, Verdict> {
        // SAFETY: the permit shows that the packet is real.
        unsafe { Self::at_index(FIRST_INDEX + hook as u32) }
    }

    /// Returns the index of the workspace for the packet of `ctx`. A branch here would make the verifier check each
    /// stage twice.
    #[inline(always)]
    pub fn select_index(ctx: Context<'_>) -> u32 {
        const DISTANCE_TO_DRY_RUNS: u32 = Hook::ALL.len() as u32 - Hook::TcIngress as u32;
        let is_dry_run = match ctx.hook {
            Hook::TcIngress => ctx.ingress_ifindex() / DRY_RUN_IFINDEX_BIT,
            Hook::Xdp | Hook::TcEgress => 0,
        };
        FIRST_INDEX + ctx.hook as u32 + is_dry_run * DISTANCE_TO_DRY_RUNS
    }

    /// Returns the workspace at `index`.
    ///
    /// # Safety
    ///
    /// The index must be the one that [`Self::select_index`] returns for the current packet.
    #[inline(always)]
    pub unsafe fn at_index(index: u32) -> Result<&'static mut Self, Verdict> {
        let memory = CPU_STATE.get_ptr(index).ok_or(Verdict::EmitFailed)?;
        // SAFETY: the value is large enough, per-CPU and borrowed once at a time. It holds zeros or values from an
        // earlier run, both of which are valid for every field.
        Ok(unsafe { &mut *memory.cast_mut().cast() })
    }
}
