//! Provides the Kubernetes binaries for lab clusters. They are built from `tests/controlplane` into
//! the download cache. If the build fails, the directory in `KUBEBUILDER_ASSETS` is used.

use std::{
    env,
    fs::File,
    io::{BufRead, BufReader},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    files, host,
    setup::{ASSETS_ENV_VAR, go},
};

/// The binaries that a control plane directory must contain.
const REQUIRED_BINARIES: [&str; 14] = [
    "agnhost",
    "coredns",
    "etcd",
    "flanneld",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
    "metrics-server",
    "network-policies",
];
/// The name and Go package of `agnhost`. It is built separately; all other required binaries are
/// symlinks to one multi-call binary.
const AGNHOST: (&str, &str) = ("agnhost", "k8s.io/kubernetes/test/images/agnhost");
/// The Go package of `ginkgo`, which runs Kubernetes' network e2e tests.
const GINKGO_PACKAGE: &str = "github.com/onsi/ginkgo/v2/ginkgo";
/// The name and Go package of the e2e test server that sends segments outside the TCP window.
const OUT_OF_WINDOW_SERVER: (&str, &str) = (
    "regression-issue-74839",
    "k8s.io/kubernetes/test/images/regression-issue-74839",
);
/// The Go module that contains the Gateway API CRDs, and the oldest release that is tested.
const GATEWAY_API: (&str, &str) = ("sigs.k8s.io/gateway-api", "v1.2.1");
/// The Go package of the echo server that the Gateway API conformance suite runs in its pods.
const ECHO_SERVER_PACKAGE: &str = "sigs.k8s.io/gateway-api/conformance/echo-basic";
/// MetalLB's Go module, which contains the packages `speaker` and `controller`.
const METALLB_MODULE: &str = "go.universe.tf/metallb";
/// An upper bound on the number of Go packages in a build, shown in progress messages.
const MAX_GO_PACKAGES: usize = 3400;
/// The number of compiled Go packages between two progress messages.
const PROGRESS_INTERVAL: usize = 200;
/// The Go module whose version is that of Kubernetes.
const KUBERNETES_MODULE: &str = "k8s.io/kubernetes";

/// Returns the directory with the control plane binaries. Builds them first, which takes minutes,
/// if the cache has none for the current sources.
pub(crate) fn ensure_control_plane_binaries() -> Result<PathBuf> {
    let sources = host::workspace_root().join("tests/controlplane");
    let dir = host::cache_dir()?
        .join("controlplane")
        .join(files::hash_dir(&sources)?);
    if missing_binaries(&dir).is_empty() {
        return Ok(dir);
    }
    let _lock = acquire_build_lock()?;
    if missing_binaries(&dir).is_empty() {
        return Ok(dir);
    }
    match build_binaries(&sources, &dir) {
        Ok(()) => Ok(dir),
        Err(error) => {
            fall_back_to_kubebuilder_assets(&error, env::var_os(ASSETS_ENV_VAR).map(PathBuf::from))
        }
    }
}

/// Takes the build lock in the cache that all checkouts share, and waits if it is held: a second
/// build at the same time would only slow down the first. Dropping the returned file releases the
/// lock.
fn acquire_build_lock() -> Result<File> {
    let path = host::cache_dir()?.join("controlplane.lock");
    let error_context = || format!("cannot lock {}", path.display());
    let file = File::create(&path).with_context(error_context)?;
    if file.try_lock().is_err() {
        println!("waiting for another build of the control plane");
        file.lock().with_context(error_context)?;
    }
    Ok(file)
}

fn build_binaries(sources: &Path, dir: &Path) -> Result<()> {
    let version = module_version(sources, KUBERNETES_MODULE)?;
    let go = go::find_go_binary().context("Go is not installed")?;
    println!(
        "building a control plane from Kubernetes {version}; this happens once and takes ten minutes on one core"
    );
    // kubeadm derives the versions that it supports from the major and minor number.
    let numbers = version.trim_start_matches('v').split('.');
    let variables = ["gitMajor", "gitMinor"].into_iter().zip(numbers);
    let variables: String = variables
        .chain([("gitVersion", &*version)])
        .map(|(name, value)| format!(" -X k8s.io/component-base/version.{name}={value}"))
        .collect();
    let flags = format!("-s -w{variables}");
    let program = dir.join("controlplane");
    for (program, package) in [(&program, "."), (&dir.join(AGNHOST.0), AGNHOST.1)] {
        let mut build = Command::new(&go);
        build
            .current_dir(sources)
            .args(["build", "-v", "-trimpath", "-ldflags", &flags, "-o"])
            .arg(program)
            .arg(package)
            .env("CGO_ENABLED", "0")
            .env("GOTOOLCHAIN", "local");
        run_go_build(&mut build)?;
    }
    for name in missing_binaries(dir) {
        let link = dir.join(name);
        symlink(&program, &link).with_context(|| format!("cannot write {}", link.display()))?;
    }
    Ok(())
}

/// Returns the test binary of Kubernetes' network e2e tests, and the Kubernetes version. If they
/// are not cached, builds that binary, `ginkgo` and one test server into the control plane
/// directory, which takes minutes.
pub(crate) fn ensure_conformance_tests() -> Result<(PathBuf, String)> {
    let sources = host::workspace_root().join("tests/controlplane");
    let version = module_version(&sources, KUBERNETES_MODULE)?;
    let dir = ensure_control_plane_binaries()?;
    let digest = files::hash_dir(&sources.join("conformance"))?;
    // ginkgo recognises a precompiled suite by the suffix `.test`.
    let tests = dir.join(format!("conformance-{digest}.test"));
    let build: &[&str] = &["build"];
    let programs = [
        (&tests, &["test", "-vet=off", "-c"][..], "./conformance"),
        (&dir.join("ginkgo"), build, GINKGO_PACKAGE),
        (
            &dir.join(OUT_OF_WINDOW_SERVER.0),
            build,
            OUT_OF_WINDOW_SERVER.1,
        ),
    ];
    build_missing_binaries(&sources, &programs)?;
    Ok((tests, version))
}

/// Builds the Gateway API conformance suite if it is not cached. Returns the suite's binary, the
/// directory of the current CRDs, and the directory of the oldest tested CRDs.
pub(crate) fn ensure_gateway_conformance_suite() -> Result<[PathBuf; 3]> {
    let sources = host::workspace_root().join("tests/controlplane");
    let dir = ensure_control_plane_binaries()?;
    let suite = dir.join(format!(
        "gateway-{}.test",
        files::hash_dir(&sources.join("gateway"))?
    ));
    let programs = [
        (&suite, &["test", "-vet=off", "-c"][..], "./gateway"),
        (&dir.join("echo-basic"), &["build"], ECHO_SERVER_PACKAGE),
    ];
    build_missing_binaries(&sources, &programs)?;
    let (name, oldest) = GATEWAY_API;
    let crds = download_go_module(&sources, name)?.join("config/crd/standard");
    // Downloads from outside the source directory, so that go.sum is not modified.
    let oldest_module = download_go_module(&dir, &format!("{name}@{oldest}"))?;
    Ok([suite, crds, oldest_module.join("config/crd/experimental")])
}

/// Builds MetalLB if it is not cached. Returns a directory with the binaries `speaker` and
/// `controller`, the release manifest `metallb-native.yaml`, and the Helm chart in `chart`.
pub(crate) fn ensure_metallb() -> Result<PathBuf> {
    let sources = host::workspace_root().join("tests/controlplane");
    let dir = ensure_control_plane_binaries()?.join("metallb");
    for name in ["speaker", "controller"] {
        let package = format!("{METALLB_MODULE}/{name}");
        build_missing_binaries(&sources, &[(&dir.join(name), &["build"], &package)])?;
    }
    let manifest = dir.join("metallb-native.yaml");
    if !manifest.is_file() {
        let released = download_go_module(&sources, METALLB_MODULE)?
            .join("config/manifests/metallb-native.yaml");
        files::copy(&released, &manifest)?;
    }
    let chart = dir.join("chart");
    if !chart.is_dir() {
        let released = download_go_module(&sources, METALLB_MODULE)?.join("charts/metallb");
        // Go keeps its modules read-only.
        let mut copy = Command::new("cp");
        host::run_command(
            copy.args(["-r", "--no-preserve=mode"])
                .arg(released)
                .arg(chart),
        )?;
    }
    Ok(dir)
}

/// Downloads a Go module, and returns its directory.
pub(crate) fn download_go_module(working_dir: &Path, name: &str) -> Result<PathBuf> {
    let go = go::find_go_binary().context("Go is not installed")?;
    host::run_command(
        Command::new(&go)
            .current_dir(working_dir)
            .args(["mod", "download", name]),
    )?;
    let list = [
        "-C",
        &working_dir.to_string_lossy(),
        "list",
        "-m",
        "-f",
        "{{.Dir}}",
        name,
    ];
    let dir = host::capture_stdout(&go.to_string_lossy(), &list);
    Ok(dir
        .with_context(|| format!("`go list -m {name}` failed"))?
        .trim()
        .into())
}

/// Builds each binary that does not exist yet. An entry of `programs` holds the output path, the
/// `go` subcommand with its flags, and the package.
fn build_missing_binaries(sources: &Path, programs: &[(&PathBuf, &[&str], &str)]) -> Result<()> {
    for &(program, go_args, package) in programs {
        if program.is_file() {
            continue;
        }
        let _lock = acquire_build_lock()?;
        if program.is_file() {
            continue;
        }
        println!("building {package}; this happens once and may take a few minutes");
        let mut build = Command::new(go::find_go_binary().context("Go is not installed")?);
        build
            .current_dir(sources)
            .args(go_args)
            .args(["-v", "-trimpath", "-o"])
            .arg(program)
            .arg(package)
            .env("CGO_ENABLED", "0")
            .env("GOTOOLCHAIN", "local");
        run_go_build(&mut build)?;
    }
    Ok(())
}

/// Runs a verbose Go build, which prints the name of each package it compiles, and periodically
/// reports the number of compiled packages.
fn run_go_build(build: &mut Command) -> Result<()> {
    let name = host::format_command(build);
    let error_context = || format!("cannot run `{name}`");
    let mut child = build
        .stderr(Stdio::piped())
        .spawn()
        .with_context(error_context)?;
    let stderr = BufReader::new(child.stderr.take().with_context(error_context)?);
    let mut compiled = 0;
    for line in stderr.lines() {
        let line = line.with_context(error_context)?;
        // A line without spaces is a package name. Any other line is a message for the user.
        if line.contains(' ') {
            eprintln!("{line}");
            continue;
        }
        compiled += 1;
        if compiled % PROGRESS_INTERVAL == 0 {
            println!("compiled {compiled} of at most {MAX_GO_PACKAGES} packages");
        }
    }
    let status = child.wait().with_context(error_context)?;
    ensure!(status.success(), "`{name}` failed: {status}");
    Ok(())
}

/// Returns the directory from `KUBEBUILDER_ASSETS` after the build has failed with `error`, for
/// example because the Go modules are unreachable. Fails if the variable is unset or a binary is
/// missing there.
fn fall_back_to_kubebuilder_assets(
    error: &anyhow::Error,
    assets: Option<PathBuf>,
) -> Result<PathBuf> {
    let reason = format!("the control plane cannot be built: {error:#}");
    let Some(dir) = assets else {
        let programs = REQUIRED_BINARIES.join(", ");
        bail!(
            "{reason}; if the Go modules are unreachable, set {ASSETS_ENV_VAR} to a directory with the \
             programs {programs}"
        );
    };
    let (missing, dir_display) = (missing_binaries(&dir).join(", "), dir.display());
    if !missing.is_empty() {
        bail!(
            "{reason}; and {dir_display} (from {ASSETS_ENV_VAR}) has no {missing}: Kubernetes' server archive \
             contains kubectl and the kube-* binaries; the others are released separately"
        );
    }
    println!("{reason}; using the binaries in {dir_display} (from {ASSETS_ENV_VAR})");
    Ok(dir)
}

/// Returns the names of the required binaries that `dir` does not contain.
fn missing_binaries(dir: &Path) -> Vec<&'static str> {
    let is_missing = |name: &&str| !dir.join(name).is_file();
    REQUIRED_BINARIES.into_iter().filter(is_missing).collect()
}

/// Returns the version of `module` that `go.mod` in `sources` requires.
fn module_version(sources: &Path, module: &str) -> Result<String> {
    let text = files::read(&sources.join("go.mod"))?;
    let mut lines = text.lines().map(str::trim);
    let version = lines.find_map(|line| line.strip_prefix(module)?.strip_prefix(' '));
    let version = version.with_context(|| format!("go.mod does not require {module}"))?;
    Ok(version.to_owned())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn go_build_fails_only_on_a_nonzero_exit_status() {
        let run = |line: &str| run_go_build(Command::new("sh").args(["-c", line]));
        run("echo k8s.io/api >&2").unwrap();
        let error = run("echo '# k8s.io/api' >&2; exit 1").unwrap_err();
        assert!(error.to_string().contains("failed"), "{error}");
    }

    #[test]
    fn failed_control_plane_build_falls_back_to_kubebuilder_assets_only_if_all_binaries_are_present()
     {
        let dir = tempfile::tempdir().unwrap();
        let build_error = anyhow!("no route to the proxy");
        let fall_back = |assets: Option<&Path>| {
            fall_back_to_kubebuilder_assets(&build_error, assets.map(Path::to_owned))
                .map_err(|error| error.to_string())
        };
        let error = fall_back(None).unwrap_err();
        assert!(error.contains("no route to the proxy"), "{error}");
        assert!(error.contains("KUBEBUILDER_ASSETS"), "{error}");
        // The only binaries that envtest ships.
        for name in ["etcd", "kube-apiserver", "kubectl"] {
            files::write(&dir.path().join(name), "").unwrap();
        }
        let error = fall_back(Some(dir.path())).unwrap_err();
        let expected = "has no agnhost, coredns, flanneld, helm, kube-controller-manager, \
                       kube-proxy, kube-scheduler, kubeadm, kubelet, metrics-server, \
                       network-policies:";
        assert!(error.contains(expected), "{error}");
        for name in REQUIRED_BINARIES {
            files::write(&dir.path().join(name), "").unwrap();
        }
        assert_eq!(fall_back(Some(dir.path())), Ok(dir.path().to_owned()));
    }
}
