//! A minimal ingress controller that configures nginx from Ingress objects.
//!
//! Like ingress-nginx, it supports hosts, paths, TLS, and TCP proxying from the ConfigMap that
//! `--tcp-services-configmap` names. Requests are proxied to the backend Service's cluster IP, as
//! with the `service-upstream` annotation, so they are load-balanced a second time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use k8s_openapi::{
    ByteString,
    api::{
        core::v1::{ConfigMap, Secret, Service},
        networking::v1::{HTTPIngressPath, Ingress, IngressServiceBackend},
    },
};
use kube::{Api, Client, api::ListParams};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

/// The command-line flag that names the ConfigMap of TCP services as `namespace/name`.
const TCP_SERVICES_FLAG: &str = "--tcp-services-configmap=";
/// The interval at which the Ingress objects are listed again.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time for which nginx keeps serving after SIGTERM, so that load balancers can remove the endpoint
/// first.
const TERMINATION_GRACE: Duration = Duration::from_secs(2);
/// Path of nginx's stream module on Debian, which proxies TCP.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";
/// The directory for the generated configuration, certificates and PID file.
const RUN_DIR: &str = "/run";

/// The command-line arguments of ingress-nginx. All except `--tcp-services-configmap` are ignored.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(last = true)]
    nginx_args: Vec<String>,
}

/// The state of the ingress controller between two polls.
#[derive(Debug)]
struct IngressController {
    /// The namespace and name of the ConfigMap of TCP services.
    tcp_services_config_map: Option<(String, String)>,
    last_written_config: String,
}

/// Runs nginx and keeps its configuration up to date until SIGTERM.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: Args) -> Result<()> {
    let config_map = args
        .nginx_args
        .iter()
        .find_map(|arg| arg.strip_prefix(TCP_SERVICES_FLAG));
    let config_map = config_map.and_then(|value| value.split_once('/'));
    let mut controller = IngressController {
        tcp_services_config_map: config_map
            .map(|(namespace, name)| (namespace.to_owned(), name.to_owned())),
        last_written_config: String::new(),
    };
    controller.write_config_if_changed(&DesiredConfig::default())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::try_default().await?;
    let mut nginx = Command::new("nginx");
    nginx.args(["-e", "stderr", "-c"]).arg(nginx_config_path());
    let mut nginx = nginx.spawn().context("nginx")?;
    let pid = Pid::from_raw(i32::try_from(nginx.id())?);
    tokio::select! {
        () = controller.reconcile_forever(&client, pid) => {}
        _ = terminate.recv() => {}
    }
    sleep(TERMINATION_GRACE).await;
    // SIGQUIT makes nginx finish its open requests before it exits.
    kill(pid, Signal::SIGQUIT)?;
    nginx.wait()?;
    Ok(())
}

fn nginx_config_path() -> PathBuf {
    Path::new(RUN_DIR).join("ingress.conf")
}

/// The inputs from which the nginx configuration is rendered.
#[derive(Default)]
struct DesiredConfig {
    /// The nginx `location` blocks for each host name. The key `None` matches any host.
    locations_by_host: BTreeMap<Option<String>, Vec<String>>,
    /// The path of the TLS certificate file for each host name that has one.
    certificates: BTreeMap<String, PathBuf>,
    /// The backend `address:port` for each proxied TCP port.
    tcp_backends: BTreeMap<u16, String>,
}

impl IngressController {
    /// Polls the API server forever, and reloads nginx whenever its configuration changes.
    async fn reconcile_forever(&mut self, client: &Client, nginx: Pid) {
        loop {
            let written = match self.fetch_desired_config(client).await {
                Ok(desired) => self.write_config_if_changed(&desired),
                Err(error) => Err(error),
            };
            let result = written.and_then(|changed| match changed {
                true => Ok(kill(nginx, Signal::SIGHUP)?),
                false => Ok(()),
            });
            if let Err(error) = result {
                eprintln!("{error:#}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn fetch_desired_config(&self, client: &Client) -> Result<DesiredConfig> {
        let mut desired = DesiredConfig::default();
        let api: Api<Ingress> = Api::all(client.clone());
        let ingresses = api.list(&ListParams::default()).await?;
        for ingress in ingresses {
            let namespace = ingress.metadata.namespace.unwrap_or_default();
            let spec = ingress.spec.unwrap_or_default();
            for tls in spec.tls.iter().flatten() {
                let secret = tls.secret_name.as_deref().unwrap_or_default();
                let file = self.write_certificate(client, &namespace, secret).await?;
                let hosts = tls.hosts.iter().flatten().cloned();
                desired
                    .certificates
                    .extend(hosts.map(|host| (host, file.clone())));
            }
            for rule in spec.rules.into_iter().flatten() {
                let locations = desired.locations_by_host.entry(rule.host).or_default();
                for path in rule.http.into_iter().flat_map(|http| http.paths) {
                    let Some(service) = &path.backend.service else {
                        continue;
                    };
                    let backend = resolve_ingress_backend(client, &namespace, service).await?;
                    locations.extend(render_locations(&path, &backend));
                }
            }
        }
        if let Some((namespace, name)) = &self.tcp_services_config_map {
            let api: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
            let found = list_by_name(&api, name).await?;
            for (port, target) in found
                .and_then(|config_map| config_map.data)
                .unwrap_or_default()
            {
                let port = port
                    .parse()
                    .with_context(|| format!("{TCP_SERVICES_FLAG}: port {port}"))?;
                desired
                    .tcp_backends
                    .insert(port, resolve_tcp_backend(client, &target).await?);
            }
        }
        Ok(desired)
    }

    /// Writes the certificate and key of a TLS Secret into one PEM file for nginx, and returns the
    /// file's path.
    async fn write_certificate(
        &self,
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> Result<PathBuf> {
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        let data = list_by_name(&api, name)
            .await?
            .and_then(|secret| secret.data);
        let data = data.unwrap_or_default();
        let mut combined_pem = Vec::new();
        for key in ["tls.crt", "tls.key"] {
            let ByteString(pem) = data
                .get(key)
                .with_context(|| format!("Secret {namespace}/{name} has no {key}"))?;
            combined_pem.extend_from_slice(pem);
        }
        let file = Path::new(RUN_DIR).join(format!("{namespace}.{name}.pem"));
        fs::write(&file, combined_pem)?;
        Ok(file)
    }

    /// Writes the nginx configuration if it differs from the last one written. Returns whether it
    /// changed.
    fn write_config_if_changed(&mut self, desired: &DesiredConfig) -> Result<bool> {
        let text = render_nginx_config(desired);
        if text == self.last_written_config {
            return Ok(false);
        }
        fs::write(nginx_config_path(), &text).context("writing the nginx configuration")?;
        self.last_written_config = text;
        Ok(true)
    }
}

fn render_nginx_config(desired: &DesiredConfig) -> String {
    let mut servers = String::new();
    let default_locations = desired
        .locations_by_host
        .get(&None)
        .map_or(&[][..], Vec::as_slice);
    if !desired.locations_by_host.is_empty() {
        let certificate = desired.certificates.values().next();
        servers += &render_server_blocks("default_server", "_", default_locations, certificate);
    }
    for (host, locations) in &desired.locations_by_host {
        if let Some(host) = host {
            servers += &render_server_blocks("", host, locations, desired.certificates.get(host));
        }
    }
    let mut streams = String::new();
    for (port, backend) in &desired.tcp_backends {
        // Writing to a string cannot fail.
        let _ = writeln!(
            streams,
            "    server {{ listen [::]:{port} ipv6only=off; proxy_pass {backend}; proxy_timeout 1h; }}"
        );
    }
    format!(
        "load_module {STREAM_MODULE};
daemon off;
user root;
worker_processes 1;
pid {RUN_DIR}/ingress.pid;
error_log stderr;
events {{ worker_connections 4096; }}
http {{
    log_format lab '$remote_addr \"$request\" $status';
    access_log /dev/stdout lab;
    proxy_http_version 1.1;
proxy_set_header Host $host;
proxy_set_header X-Forwarded-For $remote_addr;
proxy_set_header X-Forwarded-Proto $scheme;
{servers}
    server {{
        listen 10254;
        location = /healthz {{ return 200; }}
    }}
}}
stream {{
{streams}}}
",
    )
}

/// Renders the nginx `server` blocks for a host. If a named host has a certificate, plain HTTP is
/// redirected to HTTPS.
fn render_server_blocks(
    default: &str,
    name: &str,
    locations: &[String],
    certificate: Option<&PathBuf>,
) -> String {
    let mut locations: String = locations.concat();
    if !locations.contains("location / {") {
        locations += "        location / { return 404; }\n";
    }
    // nginx accepts `ipv6only` only once per port, and applies it to all servers on that port.
    let dual_stack = if default.is_empty() {
        ""
    } else {
        " ipv6only=off"
    };
    let http_body = match (certificate, default) {
        (Some(_), "") => "        return 308 https://$host$request_uri;\n",
        _ => &locations,
    };
    let mut text = format!(
        "    server {{\n        listen [::]:80 {default}{dual_stack};\n        server_name {name};\n{http_body}    }}\n"
    );
    if let Some(file) = certificate {
        let file = file.display();
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "    server {{\n        listen [::]:443 ssl {default}{dual_stack};\n        server_name {name};\n        \
             ssl_certificate {file};\n        ssl_certificate_key {file};\n{locations}    }}\n"
        );
    }
    text
}

/// Renders the nginx `location` blocks for an Ingress path. A prefix matches whole path segments
/// only.
fn render_locations(path: &HTTPIngressPath, backend: &str) -> Vec<String> {
    let url_path = path.path.as_deref().unwrap_or("/");
    let block = |pattern: String| {
        format!("        location {pattern} {{ proxy_pass http://{backend}; }}\n")
    };
    let prefix = url_path.trim_end_matches('/');
    match (path.path_type.as_str(), prefix) {
        ("Exact", _) => vec![block(format!("= {url_path}"))],
        (_, "") => vec![block("/".to_owned())],
        _ => vec![block(format!("= {prefix}")), block(format!("{prefix}/"))],
    }
}

/// Fetches an object by name with a list request, because the RBAC role of ingress-nginx does not
/// allow `get`.
async fn list_by_name<K>(api: &Api<K>, name: &str) -> Result<Option<K>>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let params = ListParams::default().fields(&format!("metadata.name={name}"));
    Ok(api.list(&params).await?.items.pop())
}

/// Resolves an Ingress backend to the `clusterIP:port` of its Service.
async fn resolve_ingress_backend(
    client: &Client,
    namespace: &str,
    service: &IngressServiceBackend,
) -> Result<String> {
    let port = service.port.clone().unwrap_or_default();
    let spec = fetch_cluster_ip_and_ports(client, namespace, &service.name).await?;
    let port_by_name = || {
        let ports = spec.1.iter();
        ports
            .filter(|entry| entry.0 == port.name)
            .map(|entry| entry.1)
            .next()
    };
    let number = port.number.or_else(port_by_name);
    let number =
        number.with_context(|| format!("Service {namespace}/{} has no such port", service.name))?;
    Ok(format!("{}:{number}", spec.0))
}

/// Resolves a TCP services entry of the form `namespace/name:port` to `clusterIP:port`.
async fn resolve_tcp_backend(client: &Client, target: &str) -> Result<String> {
    let invalid = || anyhow!("{target:?} is not of the form namespace/service:port");
    let (service, port) = target.split_once(':').ok_or_else(invalid)?;
    let (namespace, name) = service.split_once('/').ok_or_else(invalid)?;
    let (address, _) = fetch_cluster_ip_and_ports(client, namespace, name).await?;
    Ok(format!("{address}:{port}"))
}

/// Returns the cluster IP of a Service, and its ports as (name, number) pairs.
async fn fetch_cluster_ip_and_ports(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<(String, BTreeSet<(Option<String>, i32)>)> {
    let api: Api<Service> = Api::namespaced(client.clone(), namespace);
    let service = api.get(name).await?;
    let spec = service.spec.unwrap_or_default();
    let ports = spec.ports.into_iter().flatten();
    let ports = ports.map(|port| (port.name, port.port)).collect();
    let address = spec.cluster_ip.unwrap_or_default();
    let address = match address.contains(':') {
        true => format!("[{address}]"),
        false => address,
    };
    Ok((address, ports))
}
