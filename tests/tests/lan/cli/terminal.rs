//! `naru top` restores the terminal however it exits.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Child, ChildStdin, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::support::scene::{Scene, TCP_SERVICE, naru_binary, wait_until};

/// The escape sequence that leaves the terminal's alternate screen.
const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?1049l";

/// `naru top` running on a pseudo-terminal created by `script`, which records the output in a file.
struct TopSession {
    script: Child,
    keyboard_input: ChildStdin,
    top_pid: Pid,
    output_file: PathBuf,
}

impl TopSession {
    fn new(scene: &Scene) -> Self {
        let output_file = scene.lab.dir().join("terminal");
        fs::write(&output_file, "").unwrap();
        // `naru top` draws nothing on a terminal without a size, hence the `stty` call.
        let (naru, state) = (naru_binary(), scene.agent.state_dir());
        let top = format!(
            "exec {} top --state-dir {}",
            naru.display(),
            state.display()
        );
        let command = format!("stty rows 24 cols 80; {top}");
        let mut script = Command::new("script");
        script.args(["--quiet", "--flush", "--return", "--command", &command]);
        script.arg(&output_file).stdin(Stdio::piped());
        script.stdout(Stdio::null()).stderr(Stdio::null());
        let mut script = script.spawn().unwrap();
        let keys = script.stdin.take().unwrap();
        wait_until("services are on the screen", || {
            fs::read_to_string(&output_file).is_ok_and(|output| output.contains(TCP_SERVICE))
        });
        let id = script.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
        let top = Pid::from_raw(children.trim().parse().unwrap());
        Self {
            script,
            keyboard_input: keys,
            top_pid: top,
            output_file,
        }
    }

    /// Asserts that `naru top` exits successfully and leaves the alternate screen.
    fn assert_clean_exit(mut self, after: &str) {
        assert!(self.script.wait().unwrap().success(), "after {after}");
        let shown = fs::read_to_string(&self.output_file).unwrap();
        assert!(shown.contains(LEAVE_ALTERNATE_SCREEN), "after {after}");
    }
}

impl Drop for TopSession {
    fn drop(&mut self) {
        // Kill the process in case a failed test left it running.
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

#[test]
fn top_command_restores_the_terminal_on_exit_and_exits_when_the_terminal_closes() {
    let scene = Scene::new();
    let mut terminal = TopSession::new(&scene);
    terminal.keyboard_input.write_all(b"q").unwrap();
    terminal.assert_clean_exit("q");

    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let terminal = TopSession::new(&scene);
        kill(terminal.top_pid, signal).unwrap();
        terminal.assert_clean_exit(signal.as_str());
    }

    let top = TopSession::new(&scene).top_pid;
    wait_until("top exits after its terminal has closed", || {
        let state = fs::read_to_string(format!("/proc/{top}/stat"));
        state.map_or(true, |stat| stat.contains(") Z "))
    });
}
