//! Runs a command in a container through the API server, as `kubectl exec` does.

use std::time::Duration;

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, ResourceExt,
    api::{AttachParams, AttachedProcess},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::Explain;

/// The time in which a node's kubelet must accept a command. The API server would wait longer for a dead one.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the buffers for input and output. The default of 1 KiB makes an image's upload slow.
const BUFFER_BYTES: usize = 1 << 16;

/// The result of a command that has ended.
pub struct Output {
    /// The exit status, which is 0 for success.
    pub exit_status: u8,
    /// The text on standard output.
    pub stdout: String,
    /// The text on standard error.
    pub stderr: String,
}

/// Starts `command` in a container of `pod`.
pub async fn start_command(
    client: &Client,
    pod: &Pod,
    command: &[&str],
    params: &AttachParams,
) -> anyhow::Result<AttachedProcess> {
    let (name, namespace) = (pod.name_any(), pod.namespace().unwrap_or_default());
    let api = Api::<Pod>::namespaced(client.clone(), &namespace);
    let purpose = format!("cannot run a command in pod {namespace}/{name}");
    match timeout(START_TIMEOUT, api.exec(&name, command.to_vec(), params)).await {
        Ok(started) => started.explain(format_args!(
            "{purpose}, which needs the rights to get and create pods/exec, and a kubelet that the API server reaches"
        )),
        Err(_) => bail!("{purpose}: its node does not answer"),
    }
}

/// Runs `command` in `container` with `input`, and collects its output.
pub async fn run_command(
    client: &Client,
    (pod, container): (&Pod, &str),
    command: &[&str],
    input: &[u8],
) -> anyhow::Result<Output> {
    let params = AttachParams::default()
        .container(container)
        .stdin(!input.is_empty())
        .max_stdin_buf_size(BUFFER_BYTES)
        .max_stdout_buf_size(BUFFER_BYTES);
    let mut process = start_command(client, pod, command, &params).await?;
    let (stdin, stdout, stderr) = (process.stdin(), process.stdout(), process.stderr());
    let send_input = async {
        if let Some(mut stdin) = stdin
            && stdin.write_all(input).await.is_ok()
        {
            // A command that ends before its input does says why in its output.
            stdin.shutdown().await.ok();
        }
        std::future::pending().await
    };
    let (stdout, stderr) = tokio::select! {
        output = async { tokio::try_join!(read_text(stdout), read_text(stderr)) } => output?,
        never = send_input => never,
    };
    Ok(Output {
        exit_status: wait_for_exit(process).await?,
        stdout,
        stderr,
    })
}

async fn read_text(stream: Option<impl AsyncRead + Unpin>) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(mut stream) = stream {
        stream.read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the exit status of `process`, whose output has ended.
pub async fn wait_for_exit(mut process: AttachedProcess) -> anyhow::Result<u8> {
    const BROKEN: &str = "the connection to the pod has ended before the command";
    let status = process
        .take_status()
        .context(BROKEN)?
        .await
        .context(BROKEN)?;
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let causes = status.details.and_then(|details| details.causes);
    let mut causes = causes.into_iter().flatten();
    let exit = causes.find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    exit.and_then(|cause| cause.message?.parse().ok())
        .with_context(|| status.message.unwrap_or_default())
}
