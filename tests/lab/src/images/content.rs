//! What is in the lab's images, and what they run.

use std::{fs, path::Path};

use super::layer::Layer;
use crate::{
    error::{Error, Result},
    host_command::{run, tool},
};

/// Where Debian has PostgreSQL's versions.
const POSTGRES: &str = "/usr/lib/postgresql";
/// Where it has nginx' module for plain TCP.
const STREAM: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh
postgres:x:999:999::/var/lib/postgresql:/bin/sh
nobody:x:65534:65534::/nonexistent:/bin/false
";
const GROUP: &str = "root:x:0:\npostgres:x:999:\nnogroup:x:65534:\n";

/// What busybox does not have, or not as people know it. Its shell would prefer its own tools.
const TOOLS: [&str; 13] = [
    "curl", "dig", "getent", "hey", "ip", "nc", "nslookup", "pgrep", "ping", "pkill", "setpriv",
    "sh", "wget",
];

/// Makes what agnhost's servers of TLS show.
const CERTIFICATE: [&str; 13] = [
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

/// What an image has and runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Image {
    /// The layers, each by its name for [`layer`].
    pub(super) layers: &'static [&'static str],
    pub(super) entrypoint: &'static [&'static str],
    /// Its arguments where a pod has none.
    pub(super) command: &'static [&'static str],
    pub(super) stop_signal: Option<&'static str>,
}

impl Image {
    /// The one of this name, without its registry and its tag.
    pub(super) fn named(name: &str) -> Self {
        let of = |layers, entrypoint| Self {
            layers,
            entrypoint,
            ..Self::default()
        };
        let last = name.rsplit('/').next().unwrap_or(name);
        match last {
            "agnhost" => Self {
                command: &["pause"],
                ..of(&["tools", "cluster", "agnhost"], &["/agnhost"])
            },
            "controller" if name.ends_with("ingress-nginx/controller") => Self {
                command: &["/nginx-ingress-controller"],
                ..of(&["tools", "lab", "nginx"], &[])
            },
            "controller" if name.ends_with("metallb/controller") => {
                of(&["tools", "metallb-controller"], &["/controller"])
            }
            "speaker" => of(&["tools", "metallb-speaker"], &["/speaker"]),
            "coredns" => of(&["tools", "cluster"], &["/coredns"]),
            "echo-basic" => of(&["tools", "echo-basic"], &["/echo-basic"]),
            "hpa-example" => of(&["tools", "lab"], &["/web", "--work-ms", "2"]),
            "metrics-server" => of(&["tools", "cluster"], &["/metrics-server"]),
            "nginx" => of(&["tools", "nginx"], &["/nginx"]),
            "pause" => of(&["tools"], &["sleep", "infinity"]),
            // One of Kubernetes' tests needs it.
            "regression-issue-74839" => of(&["tools", "probe"], &["/regression-issue-74839"]),
            "postgres" => Self {
                // It ends sessions rather than waiting for them.
                stop_signal: Some("SIGINT"),
                ..of(&["tools", "postgres"], &["/postgres"])
            },
            "alpine" | "busybox" | "curl" | "debian" | "fortio" | "hey" | "netshoot" | "ubuntu" => {
                Self {
                    command: &["sh"],
                    ..of(&["tools"], &[])
                }
            }
            _ => of(&["tools", "lab"], &["/web"]),
        }
    }
}

/// A layer by its name; `lab` is `naru-lab`, and `programs` where those of a cluster are.
pub(super) fn layer(name: &str, lab: &Path, programs: &Path) -> Result<Layer> {
    let layer = Layer::default();
    match name {
        "tools" => tools(layer),
        "lab" => {
            let layer = layer.program(lab, "/usr/bin/naru-lab")?;
            Ok(layer.text("/web", 0o755, include_str!("web.sh")).text(
                "/nginx-ingress-controller",
                0o755,
                "#!/bin/sh\nexec naru-lab ingress -- \"$@\"\n",
            ))
        }
        "nginx" => Ok(layer
            .programs(&["nginx"])?
            .program(Path::new(STREAM), STREAM)?
            .dir("/var/lib/nginx", 0o755)
            .text("/etc/nginx/nginx.conf", 0o644, include_str!("nginx.conf"))
            .text("/nginx", 0o755, include_str!("nginx.sh"))),
        "postgres" => postgres(layer),
        "agnhost" => {
            // Each of the files has both.
            let pair = run(tool("openssl").args(CERTIFICATE))?;
            let layer = layer.program(&programs.join("agnhost"), "/agnhost")?;
            Ok(layer
                .text("/localhost.crt", 0o644, &pair)
                .text("/localhost.key", 0o644, &pair))
        }
        "echo-basic" => layer.program(&programs.join(name), "/echo-basic"),
        "metallb-controller" => layer.program(&programs.join("metallb/controller"), "/controller"),
        "metallb-speaker" => layer.program(&programs.join("metallb/speaker"), "/speaker"),
        "probe" => {
            let name = "regression-issue-74839";
            layer.program(&programs.join(name), &format!("/{name}"))
        }
        _ => {
            let layer = layer.program(&programs.join("coredns"), "/coredns")?;
            Ok(layer.link("/metrics-server", "coredns"))
        }
    }
}

/// A shell with tools, and what programs expect of a system.
fn tools(mut layer: Layer) -> Result<Layer> {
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
        layer = layer.dir(path, mode);
    }
    for dir in ["bin", "lib", "lib64"] {
        layer = layer.link(format!("/{dir}"), format!("usr/{dir}"));
    }
    let applets = run(tool("busybox").arg("--list"))?;
    for applet in applets.lines().filter(|it| !TOOLS.contains(it)) {
        if applet != "busybox" {
            layer = layer.link(format!("/usr/bin/{applet}"), "busybox");
        }
    }
    layer
        .link("/usr/sbin", "bin")
        .link("/sbin", "usr/bin")
        .link("/var/run", "../run")
        .text("/etc/passwd", 0o644, PASSWD)
        .text("/etc/group", 0o644, GROUP)
        .text("/etc/nsswitch.conf", 0o644, "hosts: files dns\n")
        // As busybox's own, which crashes where it looks a name up.
        .text("/etc/wgetrc", 0o644, "tries = 1\n")
        .text("/usr/local/bin/wget", 0o755, include_str!("wget.sh"))
        .programs(&["busybox"])?
        .programs(&TOOLS)
}

/// The newest version that the machine has.
fn postgres(layer: Layer) -> Result<Layer> {
    let failed = || Error::io(format!("{POSTGRES} (`apt-get install postgresql`)"));
    let versions = fs::read_dir(POSTGRES).map_err(failed())?.flatten();
    let versions = versions.filter_map(|it| it.file_name().to_str()?.parse::<u32>().ok());
    let newest = versions.max();
    let newest = newest.ok_or_else(|| failed()(std::io::ErrorKind::NotFound.into()))?;
    let programs = format!("{POSTGRES}/{newest}");
    let mut layer = layer
        .copy(Path::new(&format!("{programs}/lib")))?
        .copy(Path::new(&format!("/usr/share/postgresql/{newest}")))?
        .text("/postgres", 0o755, include_str!("postgres.sh"));
    for program in ["initdb", "postgres", "psql"] {
        let path = format!("{programs}/bin/{program}");
        layer = layer.program(Path::new(&path), &path)?;
    }
    Ok(layer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_told_by_the_end_of_its_name() {
        let program = |name: &str| Image::named(name).entrypoint;
        assert_eq!(program("library/nginx"), ["/nginx"]);
        assert_eq!(program("nest-server"), ["/web"]);
        assert_eq!(program("somebody/controller"), ["/web"]);
        assert!(program("ingress-nginx/controller").is_empty());
    }
}
