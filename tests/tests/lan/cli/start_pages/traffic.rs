//! The requests of a client to the address of `docs/two-hosts.md`.

use std::{thread::sleep, time::Duration};

use naru_lab::{BackgroundTask, Lab};

use super::Host;
use crate::support::scene::wait_until;

const REQUEST: &str = "curl --silent --show-error --fail --max-time 5 http://192.168.56.11";
const REQUESTS_PER_STEP: usize = 10;
const MAX_REQUESTS: usize = 3_000;

/// The answers to a client that sends one request after the other.
pub(super) struct Traffic(BackgroundTask<Vec<Result<String, String>>>);

impl Traffic {
    pub(super) fn start(lab: &Lab, port: u16) -> Self {
        let client = lab.netns("client").clone();
        Self(BackgroundTask::spawn(
            &client.clone(),
            Vec::new(),
            move |task| {
                for _ in (0..MAX_REQUESTS).take_while(|_| !task.is_stop_requested()) {
                    let answer = client.run_shell(&format!("{REQUEST}:{port}"));
                    task.lock_results()
                        .push(answer.map_err(|error| error.to_string()));
                    sleep(Duration::from_millis(20));
                }
                Ok(())
            },
        ))
    }

    pub(super) fn assert_no_failure_after(&self, step: &str) {
        let wanted = self.0.snapshot().len() + REQUESTS_PER_STEP;
        wait_until("requests have followed the step", || {
            let answers = self.0.snapshot();
            let failure = answers.iter().find(|answer| answer.is_err());
            assert_eq!(failure, None, "after:\n{step}");
            answers.len() >= wanted
        });
    }

    /// Runs `script` on one host after the other, and checks that no request fails.
    pub(super) fn run_on_each(&self, hosts: &[Host<'_>], script: &str) {
        for host in hosts {
            host.run_script(script).unwrap();
            self.assert_no_failure_after(script);
        }
    }
}

pub(super) fn wait_for_output(host: &Host<'_>, script: &str, words: &str) {
    wait_until(
        &format!("`{script}` prints `{words}` on {}", host.name),
        || host.run_script(script).unwrap().contains(words),
    );
}

pub(super) fn wait_for_answer_from(host: &Host<'_>, port: u16) {
    let request = format!("{REQUEST}:{port}");
    wait_until(&format!("{} answers", host.name), || {
        let answer = host.lab.netns("client").run_shell(&request);
        answer.is_ok_and(|answer| answer.trim() == host.name)
    });
}
