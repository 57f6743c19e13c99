//! Kills a starting agent between two changes of its host, which it finds by tracing the agent's system calls.
#![allow(unsafe_code, reason = "ptrace")]

use std::{fs::File, mem, os::unix::fs::FileExt};

use naru_lab::Agent;
use nix::libc;

const BPF_LINK_CREATE: u64 = 28;
const BPF_LINK_UPDATE: u64 = 29;
const BPF_LINK_DETACH: u64 = 34;
/// The requests of rtnetlink that change a link, a route or a rule.
const CHANGING_REQUESTS: [u16; 7] = [
    libc::RTM_NEWLINK,
    libc::RTM_DELLINK,
    libc::RTM_SETLINK,
    libc::RTM_NEWROUTE,
    libc::RTM_DELROUTE,
    libc::RTM_NEWRULE,
    libc::RTM_DELRULE,
];

/// Starts the stopped `agent`, and kills it just before its change number `step` of a hook, a link, a route or a rule.
/// Returns false, and leaves it running, if its start has fewer changes.
pub fn kill_before_step(agent: &Agent, step: usize) -> bool {
    let count_starts = || agent.read_log().matches("ready: ").count();
    let earlier_starts = count_starts();
    let _slot = agent.spawn_without_waiting().unwrap();
    let pid = agent.pid().unwrap().cast_signed();
    // The main thread makes these changes, long after this call, because it first loads the programs.
    trace(libc::PTRACE_SEIZE, pid, libc::PTRACE_O_TRACESYSGOOD);
    trace(libc::PTRACE_INTERRUPT, pid, 0);
    let mut changes = 0;
    loop {
        let mut status = 0;
        // SAFETY: the kernel writes only `status`.
        unsafe { libc::waitpid(pid, &raw mut status, libc::__WALL) };
        assert!(libc::WIFSTOPPED(status), "{}", agent.read_log());
        match read_entered_call(pid) {
            Some((number, args)) if is_changing_host(pid, number, args) => changes += 1,
            // The event loop waits with this call.
            Some((libc::SYS_futex, _)) if count_starts() > earlier_starts => {
                trace(libc::PTRACE_DETACH, pid, 0);
                return false;
            }
            _ => {}
        }
        if changes == step {
            agent.kill().unwrap();
            return true;
        }
        let signal = libc::WSTOPSIG(status);
        let is_trap = signal & 0x7f == libc::SIGTRAP;
        trace(libc::PTRACE_SYSCALL, pid, if is_trap { 0 } else { signal });
    }
}

fn trace(request: libc::c_uint, pid: libc::pid_t, data: libc::c_int) {
    // SAFETY: none of the callers' requests takes a pointer.
    let result = unsafe { libc::ptrace(request, pid, 0_usize, data as usize) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

/// Returns the number and the arguments of the system call that the stopped thread is about to make.
fn read_entered_call(pid: libc::pid_t) -> Option<(libc::c_long, [u64; 6])> {
    // SAFETY: the structure consists of integers, and the kernel writes at most the given size.
    unsafe {
        let mut info: libc::ptrace_syscall_info = mem::zeroed();
        let size = size_of_val(&info);
        libc::ptrace(libc::PTRACE_GET_SYSCALL_INFO, pid, size, &raw mut info);
        (info.op == libc::PTRACE_SYSCALL_INFO_ENTRY)
            .then_some((info.u.entry.nr.cast_signed(), info.u.entry.args))
    }
}

fn is_changing_host(pid: libc::pid_t, number: libc::c_long, args: [u64; 6]) -> bool {
    match number {
        libc::SYS_bpf => [BPF_LINK_CREATE, BPF_LINK_UPDATE, BPF_LINK_DETACH].contains(&args[0]),
        libc::SYS_sendto => {
            // A netlink message begins with its length and its type.
            let mut header = [0; 6];
            let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
            memory.read_exact_at(&mut header, args[1]).is_ok()
                && header[..4] == (args[2] as u32).to_ne_bytes()
                && CHANGING_REQUESTS.contains(&u16::from_ne_bytes([header[4], header[5]]))
        }
        _ => false,
    }
}
