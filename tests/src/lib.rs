//! Network namespace helpers for tests that need root. Every helper panics on failure, because the
//! test cannot continue without it.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

#[cfg(feature = "lab")]
mod bird;
#[cfg(feature = "lab")]
mod dnsmasq;
#[cfg(feature = "lab")]
pub mod operator;
#[cfg(feature = "lab")]
mod packaged_host;
pub mod start_page;
pub mod trials;
pub mod wire;
pub mod xdp;

use std::{
    fs::File,
    future::Future,
    path::PathBuf,
    process::{Command, Output},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use nix::sched::{CloneFlags, setns};

// Only test targets use these crates, but a dev-dependency cannot be optional.
#[cfg(feature = "lab")]
use {lb_api as _, smoltcp as _};

#[cfg(feature = "lab")]
pub use self::{bird::Bird, dnsmasq::Dnsmasq, packaged_host::PackagedHost};

/// The launcher that runs an agent as on a kernel without BTF, which has no netfilter links.
pub const HIDE_BTF: [&str; 6] = [
    "unshare",
    "--mount",
    "sh",
    "-ec",
    "mount -t tmpfs none /sys/kernel/btf; exec \"$@\"",
    "sh",
];

/// Returns the path of the `naru` binary: `NARU_BIN` if it is set, otherwise the binary in the same
/// build directory as the test executable.
pub fn naru_binary() -> PathBuf {
    std::env::var_os("NARU_BIN").map_or_else(
        || {
            let test_executable = std::env::current_exe().unwrap();
            let mut candidates = test_executable.ancestors().map(|dir| dir.join("naru"));
            let found = candidates.find(|path| path.is_file());
            found.expect("`naru` is not built: run `cargo build -p naru`, or set NARU_BIN")
        },
        PathBuf::from,
    )
}

/// Returns whether `cargo xtask test --all` requested every test case, instead of only the cases
/// that a change is likely to break.
pub fn runs_all_cases() -> bool {
    std::env::var_os("NARU_TEST_ALL").is_some()
}

/// The classroom's address pool as a ConfigMap, the configuration format of MetalLB up to version
/// 0.12.
pub const METALLB_CONFIG_MAP: &str = "\
apiVersion: v1
kind: ConfigMap
metadata:
  namespace: metallb-system
  name: config
data:
  config: |
    address-pools:
    - name: nginx-ip-range
      protocol: layer2
      addresses:
      - 192.168.56.11-192.168.56.13
";

/// A network namespace. Dropping this value deletes the namespace and its interfaces.
pub struct Netns {
    name: String,
}

impl Netns {
    /// Creates a namespace with a unique name and brings its loopback device up.
    pub fn new(role: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("naru-test-{}-{number}-{role}", std::process::id());
        run_or_panic("ip", &["netns", "add", &name]);
        let namespace = Self { name };
        namespace.ip("link set lo up");
        namespace
    }

    /// Returns the name under which `ip netns` lists the namespace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `ip` in this namespace with the given whitespace-separated arguments.
    pub fn ip(&self, arguments: &str) {
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        run_or_panic("ip", &[&["-n", &self.name], &arguments[..]].concat());
    }

    /// Runs a command in this namespace and returns its exit status and output.
    pub async fn exec(&self, command: &str) -> Output {
        tokio::process::Command::new("ip")
            .args(["netns", "exec", &self.name])
            .args(command.split_whitespace())
            .output()
            .await
            .expect("cannot run ip; install iproute2")
    }

    /// Runs a future to completion on a dedicated thread inside this namespace, so that every
    /// socket it opens belongs to the namespace.
    pub fn block_on<F, T>(&self, make_future: impl FnOnce() -> F + Send) -> T
    where
        F: Future<Output = T>,
        T: Send,
    {
        thread::scope(|scope| {
            let worker = scope.spawn(|| {
                self.enter();
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .expect("no tokio runtime")
                    .block_on(make_future())
            });
            worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Moves the calling thread into this namespace permanently.
    pub fn enter(&self) {
        let path = format!("/run/netns/{}", self.name);
        let namespace = File::open(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("setns needs root");
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        let _ = Command::new("ip")
            .args(["netns", "delete", &self.name])
            .status();
    }
}

/// Connects two namespaces with a veth pair and brings both ends up.
///
/// The ends get different indices. Otherwise the kernel takes them for plain cards, whose changes of
/// carrier it reports at most once a second for the whole machine, so other tests would delay them.
pub fn connect_with_veth(left: &Netns, left_interface: &str, right: &Netns, right_interface: &str) {
    static NEXT_INDEX: AtomicU32 = AtomicU32::new(1000);
    let index = NEXT_INDEX.fetch_add(2, Ordering::Relaxed);
    left.ip(&format!(
        "link add {left_interface} index {index} type veth peer name {right_interface} index {} netns {}",
        index + 1,
        right.name
    ));
    left.ip(&format!("link set {left_interface} up"));
    right.ip(&format!("link set {right_interface} up"));
}

/// Runs `ip` in the calling thread's namespace with the given whitespace-separated arguments.
pub fn ip(arguments: &str) {
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    run_or_panic("ip", &arguments);
}

fn run_or_panic(program: &str, arguments: &[&str]) {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
    assert!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
}
