//! Generates the configuration for a single-process nginx pod that returns a fixed response.

use std::{fs, path::Path};

use crate::error::{Error, Result};

/// The URL path at which an nginx pod serves a large file.
pub const BULK_PATH: &str = "/bulk";
/// Size in bytes of the file at [`BULK_PATH`].
pub const BULK_BYTES: u64 = 4 << 20;

/// Writes the nginx configuration of a pod, and the file of [`BULK_BYTES`] bytes that it serves at
/// [`BULK_PATH`].
///
/// `listen` is `PORT` or `ADDRESS:PORT`. With only a port, nginx also listens on the next port, so
/// that a second Service can use it without its connections colliding with those of the first. If
/// `log` is true, nginx logs each request to stdout.
pub(crate) fn write_config(path: &Path, name: &str, listen: &str, log: bool) -> Result<()> {
    let base = path.with_extension("");
    let bulk = path.with_extension("bulk");
    let second_listen = listen.parse::<u16>().map_or_else(
        |_| String::new(),
        |port| format!("\n        listen {} backlog=4096;", port + 1),
    );
    let text = format!(
        "daemon off;
master_process off;
pid {}.pid;
error_log stderr;
events {{ worker_connections 4096; }}
http {{
{}    server {{
        listen {listen} backlog=4096;{second_listen}
        location / {{
            default_type text/plain;
            add_header x-pod {name};
            return 200 \"{name}\\n\";
        }}
        location = {BULK_PATH} {{
            sendfile on;
            alias {};
        }}
    }}
}}
",
        base.display(),
        common_http_directives(&base, log),
        bulk.display(),
    );
    let bulk = fs::File::create(&bulk).and_then(|file| file.set_len(BULK_BYTES));
    bulk.and_then(|()| fs::write(path, text))
        .map_err(Error::io(path.display()))
}

/// Returns the common directives of the `http` block. They redirect the access log and the
/// temporary directories, so that no file of the host's nginx installation is used.
pub(crate) fn common_http_directives(base: &Path, log: bool) -> String {
    let log = if log { "/dev/stdout lab" } else { "off" };
    let base = base.display();
    format!(
        "    log_format lab '$remote_addr \"$request\" $status';
    access_log {log};
    client_body_temp_path {base}.body;
    proxy_temp_path {base}.proxy;
    fastcgi_temp_path {base}.fastcgi;
    uwsgi_temp_path {base}.uwsgi;
    scgi_temp_path {base}.scgi;
    # A connection that a benchmark keeps is not to end before the benchmark does.
    keepalive_requests 1000000000;
    keepalive_timeout 600s;
"
    )
}
