//! Defines the layers and entrypoints of the lab's container images.

use std::{fs, path::Path};

use super::layer::Layer;
use crate::{
    error::{Error, Result},
    host_command::{run_command, system_command},
};

/// The directory in which Debian installs each PostgreSQL version.
const POSTGRES_DIR: &str = "/usr/lib/postgresql";
/// Path of nginx's stream module on Debian, which proxies TCP.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh
postgres:x:999:999::/var/lib/postgresql:/bin/sh
nobody:x:65534:65534::/nonexistent:/bin/false
";
const GROUP: &str = "root:x:0:\npostgres:x:999:\nnogroup:x:65534:\n";

/// Host tools copied into images, because busybox lacks them or its versions behave differently.
/// `sh` is included because the busybox shell prefers its own applets.
const HOST_TOOLS: [&str; 13] = [
    "curl", "dig", "getent", "hey", "ip", "nc", "nslookup", "pgrep", "ping", "pkill", "setpriv",
    "sh", "wget",
];

/// The layer with the program of an earlier release, which the image store builds itself.
pub(super) const RELEASE_LAYER: &str = "release";

/// The programs that kubeadm runs, each from the image of its name.
const CONTROL_PLANE_PROGRAMS: [&str; 5] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
];

/// The `openssl` arguments that generate a self-signed certificate and key for agnhost's TLS
/// servers.
const OPENSSL_CERT_ARGS: [&str; 13] = [
    "req",
    "-x509",
    "-newkey",
    "rsa:2048",
    "-nodes",
    "-days",
    "30",
    "-subj",
    "/CN=localhost",
    "-keyout",
    "-",
    "-out",
    "-",
];

/// The layers, entrypoint and default command of a container image.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ImageSpec {
    /// The names of the image's layers, as [`build_layer`] accepts them.
    pub(super) layers: &'static [&'static str],
    pub(super) entrypoint: &'static [&'static str],
    /// The default arguments (`Cmd`), used if the pod specifies none.
    pub(super) command: &'static [&'static str],
    pub(super) stop_signal: Option<&'static str>,
}

impl ImageSpec {
    /// Returns the specification for an image name, given without registry and tag. Unknown names
    /// get the lab's web server.
    pub(super) fn for_name(name: &str) -> Self {
        let spec = |layers, entrypoint| Self {
            layers,
            entrypoint,
            ..Self::default()
        };
        let base_name = name.rsplit('/').next().unwrap_or(name);
        match base_name {
            "agnhost" => Self {
                command: &["pause"],
                ..spec(&["tools", "cluster", "agnhost"], &["/agnhost"])
            },
            "controller" if name.ends_with("ingress-nginx/controller") => Self {
                command: &["/nginx-ingress-controller"],
                ..spec(&["tools", "lab", "nginx"], &[])
            },
            "controller" if name.ends_with("metallb/controller") => {
                spec(&["tools", "metallb-controller"], &["/controller"])
            }
            "speaker" => spec(&["tools", "metallb-speaker"], &["/speaker"]),
            "coredns" => spec(&["tools", "cluster"], &["/coredns"]),
            "flannel" => spec(&["tools", "cluster", "iptables", "flannel"], &[]),
            "flannel-cni-plugin" => spec(&["tools", "flannel"], &[]),
            "kube-proxy" => spec(&["tools", "cluster", "iptables"], &[]),
            _ if CONTROL_PLANE_PROGRAMS.contains(&base_name) => spec(&["tools", "cluster"], &[]),
            "echo-basic" => spec(&["tools", "echo-basic"], &["/echo-basic"]),
            "hpa-example" => spec(&["tools", "lab"], &["/web", "--work-ms", "2"]),
            "metrics-server" => spec(&["tools", "cluster"], &["/metrics-server"]),
            "naru" => spec(&["tools", RELEASE_LAYER], &["/naru"]),
            "nginx" => spec(&["tools", "nginx"], &["/nginx"]),
            // `kubeadm upgrade` runs a Job that asks for the version.
            "pause" => spec(
                &["tools"],
                &["sh", "-c", "[ \"$0\" = -v ] || exec sleep infinity"],
            ),
            // A Kubernetes end-to-end test needs this image.
            "regression-issue-74839" => spec(&["tools", "probe"], &["/regression-issue-74839"]),
            "postgres" => Self {
                // SIGINT is PostgreSQL's fast shutdown, which does not wait for open sessions.
                stop_signal: Some("SIGINT"),
                ..spec(&["tools", "postgres"], &["/postgres"])
            },
            "alpine" | "busybox" | "curl" | "debian" | "fortio" | "hey" | "netshoot" | "ubuntu" => {
                Self {
                    command: &["sh"],
                    ..spec(&["tools"], &[])
                }
            }
            _ => spec(&["tools", "lab"], &["/web"]),
        }
    }
}

/// Builds the layer with this name. `lab_binary` is the path of `naru-lab`, and `binary_dir` holds
/// the Kubernetes binaries.
pub(super) fn build_layer(name: &str, lab_binary: &Path, binary_dir: &Path) -> Result<Layer> {
    let layer = Layer::default();
    match name {
        "tools" => add_base_system(layer),
        "lab" => {
            let layer = layer.add_binary(lab_binary, "/usr/bin/naru-lab")?;
            Ok(layer
                .add_text_file("/web", 0o755, include_str!("web.sh"))
                .add_text_file(
                    "/nginx-ingress-controller",
                    0o755,
                    "#!/bin/sh\nexec naru-lab ingress -- \"$@\"\n",
                ))
        }
        "nginx" => Ok(layer
            .add_binaries_from_path(&["nginx"])?
            .add_binary(Path::new(STREAM_MODULE), STREAM_MODULE)?
            .add_dir("/var/lib/nginx", 0o755)
            .add_text_file("/etc/nginx/nginx.conf", 0o644, include_str!("nginx.conf"))
            .add_text_file("/nginx", 0o755, include_str!("nginx.sh"))),
        "flannel" => Ok(layer
            .add_symlink("/usr/local/bin/flanneld", "/coredns")
            .add_text_file("/opt/bin/flanneld", 0o755, include_str!("flanneld.sh"))
            .add_text_file("/flannel", 0o755, include_str!("flannel-cni.sh"))),
        "iptables" => add_iptables(layer),
        "postgres" => add_postgres(layer),
        "agnhost" => {
            // Each of the two files contains both the certificate and the key.
            let pair = run_command(system_command("openssl").args(OPENSSL_CERT_ARGS))?;
            let layer = layer.add_binary(&binary_dir.join("agnhost"), "/agnhost")?;
            Ok(layer
                .add_text_file("/localhost.crt", 0o644, &pair)
                .add_text_file("/localhost.key", 0o644, &pair))
        }
        "echo-basic" => layer.add_binary(&binary_dir.join(name), "/echo-basic"),
        "metallb-controller" => {
            layer.add_binary(&binary_dir.join("metallb/controller"), "/controller")
        }
        "metallb-speaker" => layer.add_binary(&binary_dir.join("metallb/speaker"), "/speaker"),
        "probe" => {
            let name = "regression-issue-74839";
            layer.add_binary(&binary_dir.join(name), &format!("/{name}"))
        }
        _ => {
            let layer = layer.add_binary(&binary_dir.join("coredns"), "/coredns")?;
            let layer = layer.add_symlink("/metrics-server", "coredns");
            Ok(CONTROL_PLANE_PROGRAMS.iter().fold(layer, |layer, name| {
                layer.add_symlink(format!("/usr/local/bin/{name}"), "/coredns")
            }))
        }
    }
}

/// Adds the base system to a layer: standard directories, files in `/etc`, busybox and the host
/// tools.
fn add_base_system(mut layer: Layer) -> Result<Layer> {
    for (path, mode) in [
        ("/etc", 0o755),
        ("/root", 0o700),
        ("/run", 0o755),
        ("/tmp", 0o1777),
        ("/usr/bin", 0o755),
        ("/usr/lib", 0o755),
        ("/usr/lib64", 0o755),
        ("/var", 0o755),
    ] {
        layer = layer.add_dir(path, mode);
    }
    for dir in ["bin", "lib", "lib64"] {
        layer = layer.add_symlink(format!("/{dir}"), format!("usr/{dir}"));
    }
    let applets = run_command(system_command("busybox").arg("--list"))?;
    for applet in applets
        .lines()
        .filter(|applet| !HOST_TOOLS.contains(applet))
    {
        if applet != "busybox" {
            layer = layer.add_symlink(format!("/usr/bin/{applet}"), "busybox");
        }
    }
    layer
        .add_symlink("/usr/sbin", "bin")
        .add_symlink("/sbin", "usr/bin")
        .add_symlink("/var/run", "../run")
        .add_text_file("/etc/passwd", 0o644, PASSWD)
        .add_text_file("/etc/group", 0o644, GROUP)
        .add_text_file("/etc/nsswitch.conf", 0o644, "hosts: files dns\n")
        // Try only once, like busybox's wget. GNU wget replaces it, because it crashes on DNS
        // lookups.
        .add_text_file("/etc/wgetrc", 0o644, "tries = 1\n")
        .add_text_file("/usr/local/bin/wget", 0o755, include_str!("wget.sh"))
        .add_binaries_from_path(&["busybox"])?
        .add_binaries_from_path(&HOST_TOOLS)
}

/// Adds iptables and its extensions, as kube-proxy's default mode needs them.
fn add_iptables(layer: Layer) -> Result<Layer> {
    const PROGRAM: &str = "xtables-nft-multi";
    let extensions = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    let mut layer = layer
        .add_binaries_from_path(&[PROGRAM])?
        .add_host_path(Path::new(&extensions))?;
    for tool in ["iptables", "ip6tables"] {
        for suffix in ["", "-restore", "-save"] {
            layer = layer.add_symlink(format!("/usr/bin/{tool}{suffix}"), PROGRAM);
        }
    }
    Ok(layer)
}

/// Adds the newest PostgreSQL version installed on the host to a layer.
fn add_postgres(layer: Layer) -> Result<Layer> {
    let io_error = || Error::io(format!("{POSTGRES_DIR} (`apt-get install postgresql`)"));
    let versions = fs::read_dir(POSTGRES_DIR).map_err(io_error())?.flatten();
    let versions = versions.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let newest = versions.max();
    let newest = newest.ok_or_else(|| io_error()(std::io::ErrorKind::NotFound.into()))?;
    let version_dir = format!("{POSTGRES_DIR}/{newest}");
    let mut layer = layer
        .add_host_path(Path::new(&format!("{version_dir}/lib")))?
        .add_host_path(Path::new(&format!("/usr/share/postgresql/{newest}")))?
        .add_text_file("/postgres", 0o755, include_str!("postgres.sh"));
    for program in ["initdb", "postgres", "psql"] {
        let path = format!("{version_dir}/bin/{program}");
        layer = layer.add_binary(Path::new(&path), &path)?;
    }
    Ok(layer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_entrypoint_is_selected_by_the_suffix_of_the_image_name() {
        let program = |name: &str| ImageSpec::for_name(name).entrypoint;
        assert_eq!(program("library/nginx"), ["/nginx"]);
        assert_eq!(program("nest-server"), ["/web"]);
        assert_eq!(program("somebody/controller"), ["/web"]);
        assert!(program("ingress-nginx/controller").is_empty());
    }
}
