//! Runs the HTTP load generator wrk and parses its result.

use std::{fs, net::SocketAddr, path::Path};

use anyhow::{Context, Result, ensure};
use naru_lab::BULK_PATH;
use serde::Deserialize;

use crate::args::ConnectArgs;

/// Number of wrk threads.
const THREADS: usize = 2;
/// Prefix of the line in wrk's output that holds the JSON result.
const RESULT_PREFIX: &str = "RESULT ";

/// The pattern in which the client uses its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpWorkload {
    /// Sequential requests on keep-alive connections.
    KeepAlive,
    /// A new connection for every request.
    ConnectionPerRequest,
    /// Requests for a large response body, to measure throughput.
    BulkDownload,
}

/// The result of one wrk run.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) struct WrkResult {
    /// Number of completed requests.
    pub(super) requests: f64,
    /// Completed requests per second.
    #[serde(rename = "rate")]
    pub(super) requests_per_second: f64,
    /// Median latency in microseconds, from the first byte of a request to the last byte of its
    /// response. Connection setup is not included.
    #[serde(rename = "p50")]
    pub(super) p50_latency_us: f64,
    /// 99th percentile of the latency, in microseconds.
    #[serde(rename = "p99")]
    pub(super) p99_latency_us: f64,
    /// Number of connect, read and write errors, timeouts, and responses with an error status.
    pub(super) errors: u64,
}

/// Lua script that makes wrk print its result as JSON, so that its human-readable output need not
/// be parsed.
const RESULT_SCRIPT: &str = r#"
function done(summary, latency)
  local e = summary.errors
  print(string.format(
    'RESULT {"requests": %d, "rate": %f, "p50": %f, "p99": %f, "errors": %d}',
    summary.requests, summary.requests / summary.duration * 1e6,
    latency:percentile(50), latency:percentile(99),
    e.connect + e.read + e.write + e.status + e.timeout))
end
"#;

/// Runs wrk against `target`, with the duration and number of connections from `args`.
/// `run_in_client` starts wrk with the given arguments, and returns its output.
pub(super) fn run_wrk(
    run_in_client: impl FnOnce(&[String]) -> Result<String>,
    target: SocketAddr,
    workload: HttpWorkload,
    args: &ConnectArgs,
    script: &Path,
) -> Result<WrkResult> {
    fs::write(script, RESULT_SCRIPT).with_context(|| script.display().to_string())?;
    let path = match workload {
        HttpWorkload::KeepAlive | HttpWorkload::ConnectionPerRequest => "/",
        HttpWorkload::BulkDownload => BULK_PATH,
    };
    let mut wrk_args = vec![
        format!("-t{THREADS}"),
        format!("-c{}", args.connections),
        format!("-d{}s", args.seconds),
        format!("-s{}", script.display()),
        format!("http://{target}{path}"),
    ];
    if workload == HttpWorkload::ConnectionPerRequest {
        wrk_args.push("-HConnection: close".to_owned());
    }
    let wrk_result = parse_wrk_output(&run_in_client(&wrk_args)?)?;
    ensure!(
        wrk_result.requests_per_second > 0.0,
        "wrk got no response from {target}"
    );
    Ok(wrk_result)
}

fn parse_wrk_output(output: &str) -> Result<WrkResult> {
    let mut lines = output.lines();
    let result = lines.find_map(|line| line.strip_prefix(RESULT_PREFIX));
    let result = result.with_context(|| format!("wrk printed no result: {output}"))?;
    serde_json::from_str(result).with_context(|| format!("cannot parse wrk's result: {result}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn result_line_is_parsed_from_wrk_output_and_its_absence_is_an_error() {
        let output = "Running 2s test\nRESULT {\"requests\": 21, \"rate\": 10.5, \"p50\": 1.0, \"p99\": 2.0, \"errors\": 3}\n";
        let wrk_result = parse_wrk_output(output).unwrap();
        assert!(
            wrk_result.requests_per_second > 10.0 && wrk_result.errors == 3,
            "{wrk_result:?}"
        );
        parse_wrk_output("unable to connect").unwrap_err();
    }
}
