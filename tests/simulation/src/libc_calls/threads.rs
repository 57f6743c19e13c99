//! Clocks, random numbers, threads and `syscall(2)`.

use std::{
    ffi::{c_int, c_long, c_uint, c_void},
    time::Duration,
};

use aya_obj::generated::{bpf_attr, bpf_cmd};
use nix::{
    errno::Errno,
    libc::{self, clockid_t, pthread_attr_t, pthread_t, timespec},
    sys::time::TimeSpec,
};

use super::{replace, to_c};
use crate::kernel::{
    CallResult,
    bpf::borrow_bytes,
    scheduler::{Baton, WaitTarget, enter_thread, exit_process, wait_for},
    with_kernel,
};

/// The time that each reading of a clock takes, so that a loop that polls the clock ends.
const CLOCK_STEP: Duration = Duration::from_nanos(100);
/// The wall-clock time at which the hosts have booted. It is so late that all real files look old.
const BOOT_DATE: Duration = Duration::from_secs(4_000_000_000);
/// The range of the time for which the verifier checks an instruction, in nanoseconds.
const VERIFICATION_TIME: std::ops::Range<u64> = 2_000..20_000;
/// The number of instructions up to which a program is a probe of a feature. Libraries probe while they hold locks that
/// all agents share, so such a load takes no time.
const MAX_PROBE_LEN: u32 = 100;

type StartRoutine = extern "C" fn(*mut c_void) -> *mut c_void;

struct Start {
    baton: Baton,
    routine: StartRoutine,
    argument: *mut c_void,
}

extern "C" fn start_thread(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has leaked the box for this thread.
    let start = *unsafe { Box::from_raw(start.cast::<Start>()) };
    enter_thread(start.baton);
    (start.routine)(start.argument)
}

pub(super) fn to_duration(time: timespec) -> Duration {
    TimeSpec::from(time).into()
}

fn read_clock(clock: clockid_t) -> Duration {
    with_kernel(|kernel| {
        kernel.now += CLOCK_STEP;
        match clock {
            libc::CLOCK_THREAD_CPUTIME_ID | libc::CLOCK_PROCESS_CPUTIME_ID => Duration::ZERO,
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => BOOT_DATE + kernel.uptime(),
            _ => kernel.uptime(),
        }
    })
}

fn time_until(deadline: Duration) -> Duration {
    deadline.saturating_sub(read_clock(libc::CLOCK_MONOTONIC))
}

unsafe fn futex(
    word: *const u32,
    operation: c_int,
    value: u32,
    time: *const timespec,
) -> CallResult {
    let target = WaitTarget::Futex(word as usize);
    // SAFETY: the caller guarantees the word, and the time if it waits.
    let (is_unchanged, read_time) = (
        || unsafe { *word == value },
        || unsafe { time.as_ref() }.copied().map(to_duration),
    );
    let timeout = match operation & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAKE => return Ok(with_kernel(|kernel| kernel.wake(target, value as usize))),
        _ if !is_unchanged() => return Err(Errno::EAGAIN),
        libc::FUTEX_WAIT => read_time(),
        libc::FUTEX_WAIT_BITSET => read_time().map(time_until),
        _ => panic!("the futex operation {operation} is not simulated"),
    };
    wait_for(target, timeout)
        .then_some(0)
        .ok_or(Errno::ETIMEDOUT)
}

/// Extends the caller's attributes with zeros, as Linux does, because a caller may pass only the fields of its command.
unsafe fn call_bpf_on_copy(command: bpf_cmd, given: &mut [u8]) -> CallResult {
    let len = given.len().min(size_of::<bpf_attr>());
    // SAFETY: any bytes are a valid `bpf_attr`, and the caller guarantees the pointers in them.
    unsafe {
        let mut attr: bpf_attr = std::mem::zeroed();
        std::ptr::copy_nonoverlapping(given.as_ptr(), (&raw mut attr).cast(), len);
        let result = bpf(command, &mut attr);
        std::ptr::copy_nonoverlapping((&raw const attr).cast(), given.as_mut_ptr(), len);
        result
    }
}

unsafe fn bpf(command: bpf_cmd, attr: &mut bpf_attr) -> CallResult {
    let host = with_kernel(|kernel| kernel.scheduler.current_host()).unwrap();
    let is_killed = with_kernel(|kernel| {
        let host = &mut kernel.hosts[host];
        let count_down = |countdown: &mut Option<u32>| {
            let is_due = *countdown == Some(0);
            *countdown = countdown.and_then(|count| count.checked_sub(1));
            is_due
        };
        count_down(&mut host.bpf_calls_until_kill)
            || command == bpf_cmd::BPF_LINK_UPDATE && count_down(&mut host.link_updates_until_kill)
    });
    if is_killed {
        exit_process();
    }
    // SAFETY: any bit pattern is valid for the field.
    let len = unsafe { attr.__bindgen_anon_3.insn_cnt };
    if command == bpf_cmd::BPF_PROG_LOAD && len > MAX_PROBE_LEN {
        let time_per_instruction = with_kernel(|kernel| kernel.rng.u64(VERIFICATION_TIME));
        wait_for(
            WaitTarget::Nothing,
            Some(Duration::from_nanos(time_per_instruction) * len),
        );
    }
    // SAFETY: the caller guarantees the attributes.
    with_kernel(|kernel| unsafe { kernel.call_bpf(host, command, attr) })
}

replace! {
    fn clock_gettime(_real; clock: clockid_t, time: *mut timespec) -> c_int {
        *time = *TimeSpec::from(read_clock(clock)).as_ref();
        0
    }

    fn clock_nanosleep(_real; clock: clockid_t, flags: c_int, time: *const timespec, rest: *mut timespec) -> c_int {
        let time = to_duration(*time);
        wait_for(WaitTarget::Nothing, Some(if flags == libc::TIMER_ABSTIME { time_until(time) } else { time }));
        0
    }

    fn sched_yield(_real;) -> c_int {
        wait_for(WaitTarget::Nothing, Some(CLOCK_STEP));
        0
    }

    fn getrandom(_real; buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
        with_kernel(|kernel| kernel.rng.fill(borrow_bytes(buffer as u64, len)));
        len as isize
    }

    // All agents share one heap.
    fn malloc_trim(_real; padding: usize) -> c_int {
        0
    }

    fn pthread_create(real; handle: *mut pthread_t, attr: *const pthread_attr_t, routine: StartRoutine, argument: *mut c_void) -> c_int {
        with_kernel(|kernel| {
            let (thread, baton) = kernel.scheduler.add_thread();
            let start = Box::into_raw(Box::new(Start { baton, routine, argument }));
            assert_eq!(real(handle, attr, start_thread, start.cast()), 0);
            kernel.scheduler.record_handle(thread, *handle);
        });
        0
    }

    fn pthread_join(real; handle: pthread_t, result: *mut *mut c_void) -> c_int {
        if let Some(thread) = with_kernel(|kernel| kernel.scheduler.find_live_thread(handle)) {
            wait_for(WaitTarget::ThreadEnd(thread), None);
        }
        real(handle, result)
    }

    fn syscall(real; number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        match number {
            libc::SYS_futex => to_c(futex(a as *const _, b as c_int, c as u32, d as *const _)),
            libc::SYS_bpf => to_c(call_bpf_on_copy(std::mem::transmute::<u32, bpf_cmd>(a as u32), borrow_bytes(b as u64, c as u32 as usize))),
            libc::SYS_getrandom => getrandom(a as *mut _, b, 0) as c_long,
            _ => real(number, a, b, c, d, e, f),
        }
    }
}
