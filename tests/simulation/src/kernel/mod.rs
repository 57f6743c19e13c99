//! The state of all simulated hosts, their common clock, and the queue of future events.

pub(crate) mod bpf;
pub(crate) mod disk;
pub(crate) mod files;
pub(crate) mod net;
pub(crate) mod packet;
pub(crate) mod scheduler;

use std::{
    cell::Cell,
    collections::BTreeMap,
    path::PathBuf,
    ptr,
    sync::atomic::{AtomicPtr, Ordering::Relaxed},
    time::Duration,
};

use fastrand::Rng;
use nix::{errno::Errno, libc};

use self::{
    bpf::BpfObject,
    files::Files,
    net::{host::HostState, socket::Socket, switch::SwitchState},
    scheduler::Scheduler,
};

/// The value of every host's monotonic clock when a run begins.
pub(crate) const UPTIME_AT_START: Duration = Duration::from_secs(1000);

static KERNEL: AtomicPtr<Kernel> = AtomicPtr::new(ptr::null_mut());

thread_local! {
    /// Whether this thread's calls of libc go to the simulated kernel. The kernel's own calls do not.
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// The result of a system call.
pub(crate) type CallResult<T = usize> = Result<T, Errno>;

/// The time of an event, and a number that keeps simultaneous events in order.
pub(crate) type TimerId = (Duration, u64);

type Event = Box<dyn FnOnce(&mut Kernel)>;

pub(crate) type FileId = usize;
pub(crate) type HostId = usize;
pub(crate) type ProcessId = usize;
pub(crate) type SwitchId = usize;

pub(crate) const READABLE: u32 = libc::EPOLLIN as u32;
pub(crate) const WRITABLE: u32 = libc::EPOLLOUT as u32;

pub(crate) enum FileKind {
    /// The events that an epoll instance has not reported yet, each after its token. They stay in the order
    /// of their arrival, because tokio's tokens are addresses, whose order differs between runs.
    Epoll(Vec<(u64, u32)>),
    /// An eventfd. It needs no counter, because mio uses only its edges.
    Event,
    Timer(Option<TimerId>),
    Socket(Socket),
    Bpf(BpfObject),
    Closed,
}

pub(crate) struct Kernel {
    pub(crate) seed: u64,
    /// The time since the run began.
    pub(crate) now: Duration,
    /// Decides the order of threads, the fate of frames and the agents' random numbers.
    pub(crate) rng: Rng,
    /// Decides what the test does. It is separate, so that a seed keeps its faults when the agent changes.
    pub(crate) test_rng: Rng,
    /// The directory that has a subdirectory for each host's files.
    pub(crate) root: PathBuf,
    pub(crate) hosts: Vec<HostState>,
    pub(crate) switches: Vec<SwitchState>,
    pub(crate) scheduler: Scheduler,
    pub(crate) files: Files,
    pub(crate) log: String,
    events: BTreeMap<TimerId, Event>,
    event_count: u64,
}

/// Creates the kernel, and makes the calling thread its first.
pub(crate) fn boot(seed: u64, root: PathBuf) {
    let mut rng = Rng::with_seed(seed);
    let kernel = Kernel {
        seed,
        now: Duration::ZERO,
        test_rng: rng.fork(),
        rng,
        root,
        hosts: Vec::new(),
        switches: vec![SwitchState::default()],
        scheduler: Scheduler::with_test_thread(),
        files: Files::new(),
        log: String::new(),
        events: BTreeMap::new(),
        event_count: 0,
    };
    KERNEL.store(Box::leak(Box::new(kernel)), Relaxed);
    IS_SIMULATED.set(true);
}

pub(crate) fn is_thread_simulated() -> bool {
    IS_SIMULATED.get()
}

/// Gives the running thread access to the kernel.
pub(crate) fn with_kernel<T>(access: impl FnOnce(&mut Kernel) -> T) -> T {
    assert!(IS_SIMULATED.replace(false), "the kernel is in use");
    // SAFETY: only one simulated thread runs at a time, and the assertion excludes a second reference.
    let result = access(unsafe { &mut *KERNEL.load(Relaxed) });
    IS_SIMULATED.set(true);
    result
}

/// Ends the simulation for this thread, and returns the kernel. No other thread runs afterwards.
pub(crate) fn halt() -> Option<&'static Kernel> {
    IS_SIMULATED.set(false);
    // SAFETY: the caller exits without returning to code that may hold a mutable reference.
    unsafe { KERNEL.load(Relaxed).as_ref() }
}

impl Kernel {
    /// Returns the time of the hosts' monotonic clocks.
    pub(crate) fn uptime(&self) -> Duration {
        UPTIME_AT_START + self.now
    }

    /// Runs `event` after `delay`.
    pub(crate) fn schedule(
        &mut self,
        delay: Duration,
        event: impl FnOnce(&mut Self) + 'static,
    ) -> TimerId {
        self.event_count += 1;
        let id = (self.now.saturating_add(delay), self.event_count);
        self.events.insert(id, Box::new(event));
        id
    }

    /// Runs `event` after `delay`, unless `host` has lost its power by then.
    pub(crate) fn schedule_on_host(
        &mut self,
        host: HostId,
        delay: Duration,
        event: impl FnOnce(&mut Self) + 'static,
    ) -> TimerId {
        let power_losses = self.hosts[host].power_loss_count;
        self.schedule(delay, move |kernel| {
            if kernel.hosts[host].power_loss_count == power_losses {
                event(kernel);
            }
        })
    }

    pub(crate) fn cancel(&mut self, timer: Option<TimerId>) {
        if let Some(timer) = timer {
            self.events.remove(&timer);
        }
    }

    fn run_due_events(&mut self) {
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= self.now
        {
            entry.remove()(self);
        }
    }

    fn advance_to_next_event(&mut self) {
        let ((time, _), _) = self.events.first_key_value().expect("all threads hang");
        self.now = *time;
    }
}
