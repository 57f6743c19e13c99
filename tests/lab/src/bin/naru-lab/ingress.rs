//! An ingress controller: nginx, configured by what Ingress objects ask for.
//!
//! Hosts, paths, TLS, and plain TCP by the ConfigMap that `--tcp-services-configmap` names, as
//! ingress-nginx has it. Requests go to the cluster IP of the Service that an Ingress names, as
//! with its `service-upstream`: they are balanced once more.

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

/// The argument that names a ConfigMap, `namespace/name`.
const TCP: &str = "--tcp-services-configmap=";
/// How often the objects are looked at.
const LOOK: Duration = Duration::from_millis(300);
/// How long it goes on after it was asked to end: balancers hear of the end a moment later.
const GRACE: Duration = Duration::from_secs(2);
/// The module for plain TCP, where Debian has it.
const STREAM: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";
/// Where its files are.
const DIR: &str = "/run";

/// Arguments of ingress-nginx, of which most change nothing here.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(last = true)]
    all: Vec<String>,
}

/// The configuration.
#[derive(Debug)]
struct Ingresses {
    /// The ConfigMap of plain TCP, by its namespace and name.
    tcp: Option<(String, String)>,
    written: String,
}

/// Serves until it is asked to end.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: Args) -> Result<()> {
    let named = args.all.iter().find_map(|it| it.strip_prefix(TCP));
    let named = named.and_then(|it| it.split_once('/'));
    let mut ingresses = Ingresses {
        tcp: named.map(|(namespace, name)| (namespace.to_owned(), name.to_owned())),
        written: String::new(),
    };
    ingresses.write(&Wanted::default())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::try_default().await?;
    let mut nginx = Command::new("nginx");
    nginx.args(["-e", "stderr", "-c"]).arg(config());
    let mut nginx = nginx.spawn().context("nginx")?;
    let pid = Pid::from_raw(i32::try_from(nginx.id())?);
    tokio::select! {
        () = ingresses.keep(&client, pid) => {}
        _ = terminate.recv() => {}
    }
    sleep(GRACE).await;
    // It finishes what it has begun.
    kill(pid, Signal::SIGQUIT)?;
    nginx.wait()?;
    Ok(())
}

fn config() -> PathBuf {
    Path::new(DIR).join("ingress.conf")
}

/// All that a configuration is made of.
#[derive(Default)]
struct Wanted {
    /// Locations by host; none: any.
    hosts: BTreeMap<Option<String>, Vec<String>>,
    /// The certificate's file of each host that has one.
    certificates: BTreeMap<String, PathBuf>,
    /// Where plain TCP goes, by port.
    tcp: BTreeMap<u16, String>,
}

impl Ingresses {
    /// Keeps the configuration of a running nginx in step with the objects.
    async fn keep(&mut self, client: &Client, nginx: Pid) {
        loop {
            let written = match self.read(client).await {
                Ok(wanted) => self.write(&wanted),
                Err(error) => Err(error),
            };
            let done = written.and_then(|changed| match changed {
                true => Ok(kill(nginx, Signal::SIGHUP)?),
                false => Ok(()),
            });
            if let Err(error) = done {
                eprintln!("{error:#}");
            }
            sleep(LOOK).await;
        }
    }

    async fn read(&self, client: &Client) -> Result<Wanted> {
        let mut wanted = Wanted::default();
        let api: Api<Ingress> = Api::all(client.clone());
        let all = api.list(&ListParams::default()).await?;
        for ingress in all {
            let namespace = ingress.metadata.namespace.unwrap_or_default();
            let spec = ingress.spec.unwrap_or_default();
            for tls in spec.tls.iter().flatten() {
                let secret = tls.secret_name.as_deref().unwrap_or_default();
                let file = self.certificate(client, &namespace, secret).await?;
                let hosts = tls.hosts.iter().flatten().cloned();
                wanted
                    .certificates
                    .extend(hosts.map(|it| (it, file.clone())));
            }
            for rule in spec.rules.into_iter().flatten() {
                let locations = wanted.hosts.entry(rule.host).or_default();
                for path in rule.http.into_iter().flat_map(|it| it.paths) {
                    let Some(of) = &path.backend.service else {
                        continue;
                    };
                    let backend = backend(client, &namespace, of).await?;
                    locations.extend(location(&path, &backend));
                }
            }
        }
        if let Some((namespace, name)) = &self.tcp {
            let api: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
            let found = only(&api, name).await?;
            for (port, of) in found.and_then(|it| it.data).unwrap_or_default() {
                let port = port
                    .parse()
                    .with_context(|| format!("{TCP}: port {port}"))?;
                wanted.tcp.insert(port, stream(client, &of).await?);
            }
        }
        Ok(wanted)
    }

    /// Writes a certificate with its key into one file, as nginx may have it.
    async fn certificate(&self, client: &Client, namespace: &str, name: &str) -> Result<PathBuf> {
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        let data = only(&api, name).await?.and_then(|it| it.data);
        let data = data.unwrap_or_default();
        let mut both = Vec::new();
        for key in ["tls.crt", "tls.key"] {
            let ByteString(pem) = data
                .get(key)
                .with_context(|| format!("Secret {namespace}/{name} has no {key}"))?;
            both.extend_from_slice(pem);
        }
        let file = Path::new(DIR).join(format!("{namespace}.{name}.pem"));
        fs::write(&file, both)?;
        Ok(file)
    }

    /// Writes it where it is another one; says whether it was.
    fn write(&mut self, wanted: &Wanted) -> Result<bool> {
        let text = render(wanted);
        if text == self.written {
            return Ok(false);
        }
        fs::write(config(), &text).context("the configuration")?;
        self.written = text;
        Ok(true)
    }
}

fn render(wanted: &Wanted) -> String {
    let mut servers = String::new();
    let any = wanted.hosts.get(&None).map_or(&[][..], Vec::as_slice);
    if !wanted.hosts.is_empty() {
        let certificate = wanted.certificates.values().next();
        servers += &server("default_server", "_", any, certificate);
    }
    for (host, locations) in &wanted.hosts {
        if let Some(host) = host {
            servers += &server("", host, locations, wanted.certificates.get(host));
        }
    }
    let mut streams = String::new();
    for (port, backend) in &wanted.tcp {
        // Writing to a string cannot fail.
        let _ = writeln!(
            streams,
            "    server {{ listen [::]:{port} ipv6only=off; proxy_pass {backend}; proxy_timeout 1h; }}"
        );
    }
    format!(
        "load_module {STREAM};
daemon off;
user root;
worker_processes 1;
pid {DIR}/ingress.pid;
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

/// A server for a host. Where it has a certificate, whoever comes without TLS is sent to it.
fn server(default: &str, name: &str, locations: &[String], secured: Option<&PathBuf>) -> String {
    let mut locations: String = locations.concat();
    if !locations.contains("location / {") {
        locations += "        location / { return 404; }\n";
    }
    // Said once for each port, and in force for all its servers.
    let both = if default.is_empty() {
        ""
    } else {
        " ipv6only=off"
    };
    let plain = match (secured, default) {
        (Some(_), "") => "        return 308 https://$host$request_uri;\n",
        _ => &locations,
    };
    let mut text = format!(
        "    server {{\n        listen [::]:80 {default}{both};\n        server_name {name};\n{plain}    }}\n"
    );
    if let Some(file) = secured {
        let file = file.display();
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "    server {{\n        listen [::]:443 ssl {default}{both};\n        server_name {name};\n        \
             ssl_certificate {file};\n        ssl_certificate_key {file};\n{locations}    }}\n"
        );
    }
    text
}

/// The locations of a path: a prefix is one of whole elements.
fn location(path: &HTTPIngressPath, backend: &str) -> Vec<String> {
    let wanted = path.path.as_deref().unwrap_or("/");
    let to = |at: String| format!("        location {at} {{ proxy_pass http://{backend}; }}\n");
    let whole = wanted.trim_end_matches('/');
    match (path.path_type.as_str(), whole) {
        ("Exact", _) => vec![to(format!("= {wanted}"))],
        (_, "") => vec![to("/".to_owned())],
        _ => vec![to(format!("= {whole}")), to(format!("{whole}/"))],
    }
}

/// The object of a name, by a list: ingress-nginx' role allows no more.
async fn only<K>(api: &Api<K>, name: &str) -> Result<Option<K>>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let params = ListParams::default().fields(&format!("metadata.name={name}"));
    Ok(api.list(&params).await?.items.pop())
}

/// The cluster IP and port of a Service that an Ingress names.
async fn backend(client: &Client, namespace: &str, of: &IngressServiceBackend) -> Result<String> {
    let port = of.port.clone().unwrap_or_default();
    let spec = spec(client, namespace, &of.name).await?;
    let named = || {
        let ports = spec.1.iter();
        ports.filter(|it| it.0 == port.name).map(|it| it.1).next()
    };
    let number = port.number.or_else(named);
    let number =
        number.with_context(|| format!("Service {namespace}/{} has no such port", of.name))?;
    Ok(format!("{}:{number}", spec.0))
}

/// The same of `namespace/name:port`.
async fn stream(client: &Client, of: &str) -> Result<String> {
    let wrong = || anyhow!("{of:?} is no namespace/service:port");
    let (service, port) = of.split_once(':').ok_or_else(wrong)?;
    let (namespace, name) = service.split_once('/').ok_or_else(wrong)?;
    let (address, _) = spec(client, namespace, name).await?;
    Ok(format!("{address}:{port}"))
}

/// The cluster IP of a Service, and its ports by name.
async fn spec(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<(String, BTreeSet<(Option<String>, i32)>)> {
    let api: Api<Service> = Api::namespaced(client.clone(), namespace);
    let service = api.get(name).await?;
    let spec = service.spec.unwrap_or_default();
    let ports = spec.ports.into_iter().flatten();
    let ports = ports.map(|it| (it.name, it.port)).collect();
    let address = spec.cluster_ip.unwrap_or_default();
    let address = match address.contains(':') {
        true => format!("[{address}]"),
        false => address,
    };
    Ok((address, ports))
}
