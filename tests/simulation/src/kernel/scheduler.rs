//! Processes and threads. Each simulated thread is a real one, but only the holder of the baton runs. It
//! passes the baton on when it waits, to a thread that the seed selects.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use nix::libc;

use super::{FileId, HostId, IS_SIMULATED, Kernel, ProcessId, TimerId, with_kernel};

pub(crate) type ThreadId = usize;

/// The process of the test itself, which runs on no host.
const TEST_PROCESS: ProcessId = 0;

/// The object on which a thread waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitTarget {
    /// The address of a futex word.
    Futex(usize),
    File(FileId),
    ThreadEnd(ThreadId),
    /// The thread only sleeps.
    Nothing,
}

#[derive(Default)]
pub(crate) struct Process {
    pub(crate) host: Option<HostId>,
    pub(crate) has_ended: bool,
    /// Whether the process is stopped, as by SIGSTOP.
    pub(crate) is_paused: bool,
    /// The longest time for which a woken thread waits for a CPU.
    pub(crate) max_wakeup_delay: Duration,
}

struct Thread {
    process: ProcessId,
    baton: Baton,
    /// The handle by which other threads join this one.
    handle: libc::pthread_t,
    has_ended: bool,
    timeout: Option<TimerId>,
    has_timed_out: bool,
}

/// A futex word that is 1 when its thread may continue.
#[derive(Clone, Copy)]
pub(crate) struct Baton(&'static AtomicU32);

pub(crate) struct Scheduler {
    pub(crate) processes: Vec<Process>,
    threads: Vec<Thread>,
    current: ThreadId,
    runnable: Vec<ThreadId>,
    waiting: Vec<(WaitTarget, ThreadId)>,
    /// The process of the next new thread, if that is not the process of its creator.
    pub(crate) process_of_next_thread: Option<ProcessId>,
}

impl Thread {
    fn new(process: ProcessId) -> Self {
        Self {
            process,
            baton: Baton(Box::leak(Box::default())),
            handle: 0,
            has_ended: false,
            timeout: None,
            has_timed_out: false,
        }
    }
}

impl Baton {
    fn call_real_futex(self, operation: i32, value: u32) {
        let is_simulated = IS_SIMULATED.replace(false);
        let operation = operation | libc::FUTEX_PRIVATE_FLAG;
        // SAFETY: the word is never freed, and the call has no timeout.
        unsafe { libc::syscall(libc::SYS_futex, self.0.as_ptr(), operation, value, 0_usize) };
        IS_SIMULATED.set(is_simulated);
    }

    fn hand_over(self) {
        self.0.store(1, Ordering::Release);
        self.call_real_futex(libc::FUTEX_WAKE, 1);
    }

    fn wait(self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            self.call_real_futex(libc::FUTEX_WAIT, 0);
        }
    }
}

impl Scheduler {
    pub(super) fn with_test_thread() -> Self {
        Self {
            processes: vec![Process::default()],
            threads: vec![Thread::new(TEST_PROCESS)],
            current: 0,
            runnable: Vec::new(),
            waiting: Vec::new(),
            process_of_next_thread: None,
        }
    }

    pub(crate) fn current_process(&self) -> ProcessId {
        self.threads[self.current].process
    }

    /// Returns the host of the running thread, or `None` for a thread of the test.
    pub(crate) fn current_host(&self) -> Option<HostId> {
        self.processes[self.current_process()].host
    }

    /// Adds a runnable thread. Its real thread must begin with [`enter_thread`].
    pub(crate) fn add_thread(&mut self) -> (ThreadId, Baton) {
        let process = self.process_of_next_thread.take();
        let (id, thread) = (
            self.threads.len(),
            Thread::new(process.unwrap_or(self.current_process())),
        );
        let baton = thread.baton;
        self.threads.push(thread);
        self.runnable.push(id);
        (id, baton)
    }

    pub(crate) fn record_handle(&mut self, thread: ThreadId, handle: libc::pthread_t) {
        self.threads[thread].handle = handle;
    }

    /// Returns the thread with this handle, unless it has ended.
    pub(crate) fn find_live_thread(&self, handle: libc::pthread_t) -> Option<ThreadId> {
        (self.threads.iter()).position(|thread| thread.handle == handle && !thread.has_ended)
    }
}

impl Kernel {
    /// Wakes at most `limit` threads that wait for `target`, and returns their number.
    pub(crate) fn wake(&mut self, target: WaitTarget, limit: usize) -> usize {
        let waiting = &mut self.scheduler.waiting;
        let woken = waiting.extract_if(.., |(awaited, _)| *awaited == target);
        let woken = Vec::from_iter(woken.take(limit));
        for &(_, thread) in &woken {
            let timeout = self.scheduler.threads[thread].timeout.take();
            self.cancel(timeout);
            self.make_runnable(thread);
        }
        woken.len()
    }

    fn make_runnable(&mut self, thread: ThreadId) {
        let process = &self.scheduler.processes[self.scheduler.threads[thread].process];
        match process.max_wakeup_delay.as_micros() as u64 {
            0 => self.scheduler.runnable.push(thread),
            limit => {
                let delay = Duration::from_micros(self.rng.u64(..limit));
                self.schedule(delay, move |kernel| kernel.scheduler.runnable.push(thread));
            }
        }
    }

    /// Ends a process as SIGKILL does. Its threads never run again, so no destructor does.
    pub(crate) fn kill(&mut self, process: ProcessId) {
        let scheduler = &mut self.scheduler;
        scheduler.processes[process].has_ended = true;
        let threads = &scheduler.threads;
        (scheduler.waiting).retain(|(_, thread)| threads[*thread].process != process);
        (scheduler.runnable).retain(|thread| threads[*thread].process != process);
        self.close_descriptors_of(process);
    }

    /// Lets time pass until a thread can run, and returns the baton of that thread.
    fn select_next_thread(&mut self) -> Baton {
        loop {
            self.run_due_events();
            let Scheduler {
                processes,
                threads,
                runnable,
                ..
            } = &self.scheduler;
            let candidates = (0..runnable.len()).filter(|position| {
                let process = &processes[threads[runnable[*position]].process];
                let is_frozen = process.host.is_some_and(|host| self.hosts[host].is_frozen);
                !(process.has_ended || process.is_paused || is_frozen)
            });
            match self.rng.choice(Vec::from_iter(candidates)) {
                Some(position) => {
                    self.scheduler.current = self.scheduler.runnable.swap_remove(position);
                    return self.scheduler.threads[self.scheduler.current].baton;
                }
                None => self.advance_to_next_event(),
            }
        }
    }
}

/// Runs other threads until `target` is woken or `timeout` has passed. Returns whether it was woken.
pub(crate) fn wait_for(target: WaitTarget, timeout: Option<Duration>) -> bool {
    let (own, next) = with_kernel(|kernel| {
        let id = kernel.scheduler.current;
        let timeout = timeout.map(|timeout| {
            kernel.schedule(timeout, move |kernel| {
                (kernel.scheduler.waiting).retain(|(_, thread)| *thread != id);
                kernel.scheduler.threads[id].has_timed_out = true;
                kernel.make_runnable(id);
            })
        });
        kernel.scheduler.waiting.push((target, id));
        let thread = &mut kernel.scheduler.threads[id];
        (thread.timeout, thread.has_timed_out) = (timeout, false);
        (thread.baton, kernel.select_next_thread())
    });
    if !std::ptr::eq(own.0, next.0) {
        next.hand_over();
        own.wait();
    }
    with_kernel(|kernel| !kernel.scheduler.threads[kernel.scheduler.current].has_timed_out)
}

/// Ends the process of the running thread.
pub(crate) fn exit_process() -> ! {
    with_kernel(|kernel| kernel.kill(kernel.scheduler.current_process()));
    wait_for(WaitTarget::Nothing, None);
    unreachable!("a thread has outlived its process")
}

/// Makes a new real thread wait for its first turn, and arranges that it passes the baton on at its end.
pub(crate) fn enter_thread(baton: Baton) {
    struct EndOfThread;
    impl Drop for EndOfThread {
        fn drop(&mut self) {
            let next = with_kernel(|kernel| {
                let id = kernel.scheduler.current;
                kernel.scheduler.threads[id].has_ended = true;
                kernel.wake(WaitTarget::ThreadEnd(id), usize::MAX);
                kernel.select_next_thread()
            });
            IS_SIMULATED.set(false);
            next.hand_over();
        }
    }
    // Thread-local values are dropped in reverse order, so all others can still make system calls.
    thread_local!(static END: EndOfThread = const { EndOfThread });
    baton.wait();
    END.with(|_| ());
    IS_SIMULATED.set(true);
}
