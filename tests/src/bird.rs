//! Runs the BIRD routing daemon on the lab's client machine, which then acts as its own router.

use std::path::Path;

use naru_lab::{Lab, Process};

/// A running BIRD daemon. Dropping this value stops the daemon.
pub struct Bird<'a> {
    lab: &'a Lab,
    _process: Process,
}

impl<'a> Bird<'a> {
    /// Starts BIRD on the client machine with the given configuration text.
    pub fn start(lab: &'a Lab, config: &str) -> Self {
        let lab_file = |name: &str| lab.dir().join(name);
        let (config_file, socket, log) = (
            lab_file("bird.conf"),
            lab_file("bird.ctl"),
            lab_file("bird.log"),
        );
        std::fs::write(&config_file, config).unwrap();
        let args = [
            Path::new("-f"),
            Path::new("-c"),
            &config_file,
            Path::new("-s"),
            &socket,
        ];
        let process = lab
            .netns("client")
            .spawn_process("bird", &args, &log)
            .unwrap();
        Self {
            lab,
            _process: process,
        }
    }

    /// Runs a `birdc` command and returns its output, or an empty string if the command fails.
    pub fn run_birdc(&self, command: &str) -> String {
        let socket = self.lab.dir().join("bird.ctl").display().to_string();
        let args = ["-s", &socket].into_iter().chain(command.split(' '));
        let args: Vec<&str> = args.collect();
        let client = self.lab.netns("client");
        client.run("birdc", &args).unwrap_or_default()
    }
}
