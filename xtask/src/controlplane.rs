//! The programs of clusters in the lab: built out of `tests/controlplane` and kept beside the
//! downloads, or else what `KUBEBUILDER_ASSETS` names.

use std::{
    env,
    fs::File,
    io::{BufRead, BufReader},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use lb_common::hash::bytes_hash;

use crate::{
    files, host,
    setup::{ASSETS, go},
};

/// What there has to be of it, each a program of this name.
const PROGRAMS: [&str; 13] = [
    "agnhost",
    "coredns",
    "etcd",
    "flanneld",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
    "metrics-server",
    "network-policies",
];
/// The one that is a program of its own, and where it is.
const ALONE: (&str, &str) = ("agnhost", "k8s.io/kubernetes/test/images/agnhost");
/// What the network tests need: the program that runs them, and one that sends packets outside of TCP's
/// window.
const GINKGO: &str = "github.com/onsi/ginkgo/v2/ginkgo";
const PROBE: (&str, &str) = (
    "regression-issue-74839",
    "k8s.io/kubernetes/test/images/regression-issue-74839",
);
/// The module with the CRDs of the Gateway API, and the oldest release that is tested.
const GATEWAY_API: (&str, &str) = ("sigs.k8s.io/gateway-api", "v1.2.1");
/// The server in the pods of its conformance suite.
const ECHO: &str = "sigs.k8s.io/gateway-api/conformance/echo-basic";
/// MetalLB's module. `speaker` and `controller` are packages in it.
const METALLB: &str = "go.universe.tf/metallb";
/// So many packages of Go are in it, and after so many the build says how far it is.
const PACKAGES: usize = 3400;
const STEP: usize = 200;
/// The module that its version is that of.
const KUBERNETES: &str = "k8s.io/kubernetes ";

/// The directory with its programs. They are built where their sources are others than the last
/// time: it takes minutes.
pub(crate) fn programs() -> Result<PathBuf> {
    let sources = host::root().join("tests/controlplane");
    let dir = host::cache()?.join("controlplane").join(digest(&sources)?);
    if lacking(&dir).is_empty() {
        return Ok(dir);
    }
    let _lock = lock_builds()?;
    if lacking(&dir).is_empty() {
        return Ok(dir);
    }
    match build(&sources, &dir) {
        Ok(()) => Ok(dir),
        Err(error) => instead(&error, env::var_os(ASSETS).map(PathBuf::from)),
    }
}

/// Waits for other checkouts, which share the cache: a second build at once would only halve the
/// speed of the first. The lock is held until the file is dropped.
fn lock_builds() -> Result<File> {
    let path = host::cache()?.join("controlplane.lock");
    let failed = || format!("cannot lock {}", path.display());
    let file = File::create(&path).with_context(failed)?;
    if file.try_lock().is_err() {
        println!("waiting for another build of the control plane");
        file.lock().with_context(failed)?;
    }
    Ok(file)
}

fn build(sources: &Path, dir: &Path) -> Result<()> {
    let version = version(sources)?;
    let go = go::find().context("there is no Go")?;
    println!("building a control plane out of Kubernetes {version}: ten minutes of one core, once");
    let flags = format!("-s -w -X k8s.io/component-base/version.gitVersion={version}");
    let program = dir.join("controlplane");
    for (program, package) in [(&program, "."), (&dir.join(ALONE.0), ALONE.1)] {
        let mut build = Command::new(&go);
        build
            .current_dir(sources)
            .args(["build", "-v", "-trimpath", "-ldflags", &flags, "-o"])
            .arg(program)
            .arg(package)
            .env("CGO_ENABLED", "0")
            .env("GOTOOLCHAIN", "local");
        watch(&mut build)?;
    }
    for name in lacking(dir) {
        let link = dir.join(name);
        symlink(&program, &link).with_context(|| format!("cannot write {}", link.display()))?;
    }
    Ok(())
}

/// Kubernetes' network tests, and their version. They are kept beside the other programs, with what runs
/// them and an image that they need, and take minutes to build, too.
pub(crate) fn conformance() -> Result<(PathBuf, String)> {
    let sources = host::root().join("tests/controlplane");
    let version = version(&sources)?;
    let dir = programs()?;
    let name = digest(&sources.join("conformance"))?;
    // ginkgo runs what has this ending.
    let tests = dir.join(format!("conformance-{name}.test"));
    let build: &[&str] = &["build"];
    let programs = [
        (&tests, &["test", "-vet=off", "-c"][..], "./conformance"),
        (&dir.join("ginkgo"), build, GINKGO),
        (&dir.join(PROBE.0), build, PROBE.1),
    ];
    build_missing(&sources, &programs)?;
    Ok((tests, version))
}

/// The conformance suite of the Gateway API, the directory with its CRDs, and one with older CRDs.
pub(crate) fn gateway() -> Result<[PathBuf; 3]> {
    let sources = host::root().join("tests/controlplane");
    let dir = programs()?;
    let suite = dir.join(format!(
        "gateway-{}.test",
        digest(&sources.join("gateway"))?
    ));
    let programs = [
        (&suite, &["test", "-vet=off", "-c"][..], "./gateway"),
        (&dir.join("echo-basic"), &["build"], ECHO),
    ];
    build_missing(&sources, &programs)?;
    let (name, oldest) = GATEWAY_API;
    let crds = module(&sources, name)?.join("config/crd/standard");
    // Outside of the sources, so that go.sum stays as it is.
    let old = module(&dir, &format!("{name}@{oldest}"))?;
    Ok([suite, crds, old.join("config/crd/experimental")])
}

/// Builds MetalLB, and returns a directory with its programs `speaker` and `controller` and with its
/// release manifest `metallb-native.yaml`.
pub(crate) fn metallb() -> Result<PathBuf> {
    let sources = host::root().join("tests/controlplane");
    let dir = programs()?.join("metallb");
    for name in ["speaker", "controller"] {
        let package = format!("{METALLB}/{name}");
        build_missing(&sources, &[(&dir.join(name), &["build"], &package)])?;
    }
    let manifest = dir.join("metallb-native.yaml");
    if !manifest.is_file() {
        let released = module(&sources, METALLB)?.join("config/manifests/metallb-native.yaml");
        files::copy(&released, &manifest)?;
    }
    Ok(dir)
}

/// Downloads a Go module, and returns its directory.
fn module(from: &Path, name: &str) -> Result<PathBuf> {
    let go = go::find().context("there is no Go")?;
    host::status(
        Command::new(&go)
            .current_dir(from)
            .args(["mod", "download", name]),
    )?;
    let list = [
        "-C",
        &from.to_string_lossy(),
        "list",
        "-m",
        "-f",
        "{{.Dir}}",
        name,
    ];
    let dir = host::output(&go.to_string_lossy(), &list);
    Ok(dir
        .with_context(|| format!("`go list -m {name}` failed"))?
        .trim()
        .into())
}

/// Builds each program that does not exist, by a command of Go and a package.
fn build_missing(sources: &Path, programs: &[(&PathBuf, &[&str], &str)]) -> Result<()> {
    for &(program, verb, package) in programs {
        if program.is_file() {
            continue;
        }
        let _lock = lock_builds()?;
        if program.is_file() {
            continue;
        }
        println!("building {package}: up to some minutes, once");
        let mut build = Command::new(go::find().context("there is no Go")?);
        build
            .current_dir(sources)
            .args(verb)
            .args(["-v", "-trimpath", "-o"])
            .arg(program)
            .arg(package)
            .env("CGO_ENABLED", "0")
            .env("GOTOOLCHAIN", "local");
        watch(&mut build)?;
    }
    Ok(())
}

/// Runs a build that names each package it compiles, and shows now and then how many it has.
fn watch(build: &mut Command) -> Result<()> {
    let name = host::shown(build);
    let failed = || format!("cannot run `{name}`");
    let mut running = build.stderr(Stdio::piped()).spawn().with_context(failed)?;
    let said = BufReader::new(running.stderr.take().with_context(failed)?);
    let mut compiled = 0;
    for line in said.lines() {
        let line = line.with_context(failed)?;
        // A package is one word; all else is for the user.
        if line.contains(' ') {
            eprintln!("{line}");
            continue;
        }
        compiled += 1;
        if compiled % STEP == 0 {
            println!("{compiled} packages compiled, of {PACKAGES} at most");
        }
    }
    let status = running.wait().with_context(failed)?;
    ensure!(status.success(), "`{name}` failed: {status}");
    Ok(())
}

/// Those that are used where it cannot be built, as where modules of Go cannot be reached.
fn instead(error: &anyhow::Error, assets: Option<PathBuf>) -> Result<PathBuf> {
    let why = format!("the control plane cannot be built: {error:#}");
    let Some(dir) = assets else {
        let programs = PROGRAMS.join(", ");
        bail!(
            "{why}; where Go's modules cannot be reached, have {ASSETS} name a directory with the \
             programs {programs}"
        );
    };
    let (lacking, shown) = (lacking(&dir).join(", "), dir.display());
    if !lacking.is_empty() {
        bail!(
            "{why}; and {shown}, which {ASSETS} names, has no {lacking}: Kubernetes' server archive \
             has kubectl and all that begins with kube-, the others have archives of their own"
        );
    }
    println!("{why}; its programs are those of {shown}, which {ASSETS} names");
    Ok(dir)
}

/// The programs that are not in this directory.
fn lacking(dir: &Path) -> Vec<&'static str> {
    let is_lacking = |name: &&str| !dir.join(name).is_file();
    PROGRAMS.into_iter().filter(is_lacking).collect()
}

/// The release of Kubernetes that the sources name.
fn version(sources: &Path) -> Result<String> {
    let text = files::read(&sources.join("go.mod"))?;
    let mut lines = text.lines().map(str::trim);
    let found = lines.find_map(|line| line.strip_prefix(KUBERNETES));
    let found = found.with_context(|| format!("go.mod names no {KUBERNETES}"))?;
    Ok(found.to_owned())
}

/// What tells one state of the sources from another.
fn digest(sources: &Path) -> Result<String> {
    let mut hash = 0;
    for file in files::list(sources)?.iter().filter(|it| it.is_file()) {
        hash = bytes_hash(files::name(file).as_bytes(), hash);
        hash = bytes_hash(files::read(file)?.as_bytes(), hash);
    }
    Ok(format!("{hash:016x}"))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_build_that_fails_is_an_error() {
        let run = |line: &str| watch(Command::new("sh").args(["-c", line]));
        run("echo k8s.io/api >&2").unwrap();
        let error = run("echo '# k8s.io/api' >&2; exit 1").unwrap_err();
        assert!(error.to_string().contains("failed"), "{error}");
    }

    #[test]
    fn where_it_cannot_be_built_the_programs_of_a_directory_are_used() {
        let dir = tempfile::tempdir().unwrap();
        let cannot = anyhow!("no route to the proxy");
        let used = |assets: Option<&Path>| {
            instead(&cannot, assets.map(Path::to_owned)).map_err(|error| error.to_string())
        };
        let error = used(None).unwrap_err();
        assert!(error.contains("no route to the proxy"), "{error}");
        assert!(error.contains("KUBEBUILDER_ASSETS"), "{error}");
        // What envtest brings by itself.
        for name in ["etcd", "kube-apiserver", "kubectl"] {
            files::write(&dir.path().join(name), "").unwrap();
        }
        let error = used(Some(dir.path())).unwrap_err();
        let lacking = "has no agnhost, coredns, flanneld, helm, kube-controller-manager, \
                       kube-proxy, kube-scheduler, kubelet, metrics-server, network-policies:";
        assert!(error.contains(lacking), "{error}");
        for name in PROGRAMS {
            files::write(&dir.path().join(name), "").unwrap();
        }
        assert_eq!(used(Some(dir.path())), Ok(dir.path().to_owned()));
    }
}
