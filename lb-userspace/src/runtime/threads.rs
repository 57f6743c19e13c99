//! The threads of the agent: its event loop has the calling thread to itself, and all other tasks share two workers.

use std::{future::poll_fn, pin::pin};

use anyhow::Context;
use lb_linux::timer::Timer;
use tokio::runtime::Builder;

/// Runs `event_loop` on this thread, with a timer that wakes no other. All that it spawns or registers belongs to the
/// workers, so that health checks and BGP never wait for a long compile.
pub(crate) fn run_event_loop(
    event_loop: impl AsyncFnOnce(Timer) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let workers = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let workers = workers.context("starting the runtime")?;
    let own = Builder::new_current_thread().enable_io().build();
    let result = own.context("starting the runtime")?.block_on(async {
        let mut event_loop = pin!(event_loop(Timer::new().context("creating a timer")?));
        let poll = poll_fn(|context| {
            let _entered = workers.enter();
            event_loop.as_mut().poll(context)
        });
        poll.await
    });
    // The results of tasks that are blocked on the network are no longer needed.
    workers.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{sync::mpsc, time::Duration};

    use tokio::time::{Instant, sleep};

    use super::*;

    const DELAY: Duration = Duration::from_millis(1);
    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn a_task_runs_while_the_event_loop_is_busy() {
        let ran = run_event_loop(async |_| {
            let (done, wait) = mpsc::channel();
            tokio::spawn(async move {
                sleep(DELAY).await;
                done.send(())
            });
            Ok(wait.recv_timeout(LIMIT)?)
        });
        ran.unwrap();
    }

    #[test]
    fn the_timer_needs_no_worker() {
        let ran = run_event_loop(async |mut timer| {
            let (blocked, wait) = mpsc::channel();
            let workers = [(); 2].map(|()| {
                let ((release, released), blocked) = (mpsc::channel(), blocked.clone());
                tokio::spawn(
                    async move { blocked.send(()).map(|()| released.recv_timeout(LIMIT)) },
                );
                wait.recv().unwrap();
                release
            });
            timer.sleep_until(Instant::now() + DELAY).await?;
            Ok(workers.iter().try_for_each(|release| release.send(()))?)
        });
        ran.unwrap();
    }
}
