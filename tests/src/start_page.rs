//! Reads the steps of the manual's start and how-to pages, so that tests can run them as written.
//!
//! A step is an `sh` block whose first line is a comment such as `# On nuc01 and nuc02, as root`.
//! A `text` block after it lists the lines that the step prints, in any order.

use std::{
    fmt::Display,
    thread::sleep,
    time::{Duration, Instant},
};

/// The name of the machine that builds Naru.
pub const WORKSTATION: &str = "your workstation";
/// The name of the machine that sends the requests.
pub const CLIENT: &str = "the client";

/// The time for which the client's steps are repeated, as a reader would repeat them. It allows for
/// emulated machines.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);

/// One block of commands.
#[derive(Debug)]
pub struct Step {
    /// The machines on which the commands run, as the comment names them.
    pub machines: Vec<&'static str>,
    /// The part of the comment after the machines, such as `as root`.
    pub remark: &'static str,
    /// The commands, without the comment.
    pub script: &'static str,
    expected_lines: Vec<&'static str>,
}

/// Returns the steps of a start page. Panics if no step runs `curl` on the client.
pub fn parse_steps(page: &'static str) -> Vec<Step> {
    let steps = parse_how_to_steps(page);
    let sends_request = |step: &Step| step.machines == [CLIENT] && step.script.starts_with("curl");
    assert!(steps.iter().any(sends_request), "{steps:#?}");
    steps
}

/// Returns the steps of any page. Panics if a block names no machine.
pub fn parse_how_to_steps(page: &'static str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(output) = block.strip_prefix("text\n") {
            let step = steps.last_mut().expect("a step precedes its output");
            step.expected_lines = output.lines().collect();
            continue;
        }
        let labelled = block.strip_prefix("sh\n# On ");
        let labelled = labelled.unwrap_or_else(|| panic!("no machine is named in:\n{block}"));
        let (comment, script) = labelled.split_once('\n').expect("commands");
        let (machines, remark) = comment.split_once(", ").unwrap_or((comment, ""));
        steps.push(Step {
            machines: machines.split(" and ").collect(),
            remark,
            script,
            expected_lines: Vec::new(),
        });
    }
    steps
}

/// Returns the text of the first code block of `page` that contains `words`. Panics if there is none.
pub fn find_code_block(page: &'static str, words: &str) -> &'static str {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(words));
    let block = block.unwrap_or_else(|| panic!("no code block has `{words}`"));
    block.split_once('\n').expect("a line for the language").1
}

/// Returns the first inline code of `page` that starts with `words`. Panics if there is none.
pub fn find_inline_code(page: &'static str, words: &str) -> &'static str {
    let mut spans = page.split('`').skip(1).step_by(2);
    let span = spans.find(|span| span.starts_with(words));
    span.unwrap_or_else(|| panic!("no inline code starts with `{words}`"))
}

impl Step {
    /// Calls `run_script` with each of the step's machines and its commands. Panics if that fails,
    /// or returns other output than the page shows. The client tries again for a while.
    pub fn run<E: Display>(&self, run_script: impl Fn(&str, &str) -> Result<String, E>) {
        for machine in &self.machines {
            let deadline = Instant::now() + CLIENT_TIMEOUT;
            loop {
                let failure = match run_script(machine, self.script) {
                    Ok(output) if self.matches_output(&output) => break,
                    Ok(output) => format!("expected {:?}, got:\n{output}", self.expected_lines),
                    Err(error) => error.to_string(),
                };
                let may_repeat = *machine == CLIENT && Instant::now() < deadline;
                assert!(may_repeat, "on {machine}:\n{}\n{failure}", self.script);
                sleep(Duration::from_millis(500));
            }
        }
    }

    fn matches_output(&self, output: &str) -> bool {
        let lines: Vec<&str> = output.lines().collect();
        let count =
            |lines: &[&str], wanted: &str| lines.iter().filter(|line| **line == wanted).count();
        let mut expected = self.expected_lines.iter();
        expected.all(|line| count(&lines, line) == count(&self.expected_lines, line))
    }
}
