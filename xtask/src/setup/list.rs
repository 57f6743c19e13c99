//! The list of all prerequisites that the set-up can detect and install.

use std::{env, fs, sync::LazyLock};

use super::{
    ebpf::{
        bpf_linker_install_plan, detect_bpf_linker, detect_ebpf_clippy, detect_ebpf_compiler,
        ebpf_clippy_install_plan, ebpf_compiler_install_plan,
    },
    go,
    prerequisite::{InstallMethod, InstallPlan, Prerequisite, Task},
};
use crate::{
    arch::Arch,
    host::{self, program_version},
};

/// The environment variable that names a directory of control plane binaries, as in
/// controller-runtime's `envtest`.
pub(crate) const ASSETS_ENV_VAR: &str = "KUBEBUILDER_ASSETS";

const BPFFS_PATH: &str = "/sys/fs/bpf";

/// All prerequisites of all xtask commands.
pub(super) static PREREQUISITES: LazyLock<Vec<Prerequisite>> = LazyLock::new(|| {
    let programs = REQUIRED_PROGRAMS.iter().flat_map(|(tasks, lines)| {
        let lines = lines.lines();
        lines.filter_map(|line| parse_required_program(tasks, line))
    });
    programs.chain(OTHER_PREREQUISITES).collect()
});

/// The required programs, grouped by the tasks that need them. Each line holds the program's name,
/// the packages that provide it, and its purpose.
const REQUIRED_PROGRAMS: [(&[Task], &str); 20] = [
    (
        &[Task::Build],
        "cc                  gcc,libc6-dev      build what the agent links to
         pkg-config          pkg-config         build what the agent links to",
    ),
    (
        &[Task::Lab, Task::Kernel],
        "ip                  iproute2           create the lab's network
         bird                bird2              learn routes from the lab's nodes",
    ),
    (
        &[Task::Lab],
        "ethtool             ethtool            set the offloads of the lab's devices
         nft                 nftables           install CNI-like rules on the lab's nodes
         iptables            iptables           install CNI-like rules on the lab's nodes
         conntrack           conntrack          inspect conntrack entries in the lab
         socat               socat              carry the packets of the lab's VPN
         tcpdump             tcpdump            check that a client sees only the virtual IP
         dnsmasq             dnsmasq-base       serve UDP from the lab's pods
         dig                 bind9-dnsutils     query the lab's pods over UDP
         wrk                 wrk                generate load on the lab's services
         ab                  apache2-utils      generate load on the lab's services
         openssl             openssl            create certificates for the lab's servers
         curl                curl               query the lab's pods over TCP
         arping              iputils-arping     check which node answers ARP for a virtual IP
         ping                iputils-ping       check connectivity in the lab's network
         vtysh               frr                learn routes from the lab's nodes
         gobgp               gobgpd             learn routes from the lab's nodes
         /usr/bin/python3    python3            run the servers of the start pages
         nsenter             util-linux         run commands on the lab's nodes",
    ),
    (
        &[Task::Lint],
        "cargo-deny          cargo-deny@0.20.2  check licences, sources and advisories",
    ),
    (
        &[Task::Site],
        "mdbook              mdbook@0.5.2       build the manual as a site",
    ),
    (
        &[Task::Fuzz],
        "c++                 g++                build what the fuzz targets link to
         cargo-fuzz          cargo-fuzz@0.13.2  run the fuzz targets",
    ),
    (
        &[Task::Kernel],
        "qemu-system-aarch64 qemu-system-arm    run kernels for arm64",
    ),
    (
        &[Task::Linux],
        "make                make               build a kernel with pages of 64 KiB
         flex                flex               build a kernel with pages of 64 KiB
         bison               bison              build a kernel with pages of 64 KiB
         bc                  bc                 build a kernel with pages of 64 KiB
         xz                  xz-utils           build a kernel with pages of 64 KiB",
    ),
    (
        QEMU_TASKS,
        "qemu-system-x86_64  qemu-system-x86    run virtual machines
         depmod              kmod               find the modules that the kernels need",
    ),
    (
        &[Task::Kernel, Task::Vm, Task::ControlPlane],
        "busybox             busybox-static     boot guests, and provide a shell in containers",
    ),
    (
        &[Task::Package],
        "dpkg-shlibdeps      dpkg-dev           find which packages the agent needs
         cargo-deb           cargo-deb@3.8.0    build the Debian package",
    ),
    (
        &[Task::Package, Task::Image],
        "musl-gcc            musl-tools         link a static binary",
    ),
    (
        &[Task::Image],
        "buildah             buildah            build the container image",
    ),
    (
        &[Task::Release],
        "rpmbuild            rpm                build the RPM package",
    ),
    (
        &[Task::Vm],
        "mmdebstrap          mmdebstrap         build the disk of the testbed's machines
         genext2fs           genext2fs          build the disk of the testbed's machines
         resize2fs           e2fsprogs          enlarge the disk of the testbed's machines
         newuidmap           uidmap             build that disk without being root
         vagrant             vagrant            check the Vagrantfile
         shellcheck          shellcheck         check the scripts of the testbed",
    ),
    (
        &[Task::ControlPlane],
        "containerd          containerd         run containers on a cluster's nodes
         docker-registry     docker-registry    serve the pushed image to a cluster's nodes
         runc                runc               run containers on a cluster's nodes
         ipset               ipset              enforce NetworkPolicies on a cluster's nodes
         nc.openbsd          netcat-openbsd     connect to ports from containers
         wget                wget               fetch pages from containers
         prometheus          prometheus         read metrics, and check the rules
         hey                 hey                generate load on a cluster's services",
    ),
    (
        &[Task::Browser],
        "chromium            chromium           test the status page
         chromedriver        chromium-driver    test the status page",
    ),
    (
        &[Task::Lab, Task::Bench, Task::ControlPlane],
        "nginx               nginx              serve HTTP from pods and hosts
         setpriv             util-linux         run agents and servers with fewer privileges",
    ),
    (
        &[Task::Lab, Task::ControlPlane],
        "psql                postgresql         test database sessions through a virtual IP",
    ),
    (
        &[Task::Bench],
        "haproxy             haproxy            benchmark against another load balancer
         keepalived          keepalived         compare failover times with VRRP",
    ),
];

/// The tasks that boot Debian kernels in virtual machines.
const QEMU_TASKS: &[Task] = &[Task::Kernel, Task::Vm];

/// The prerequisites that are not plain programs, or that need custom detection or installation.
const OTHER_PREREQUISITES: [Prerequisite; 14] = [
    Prerequisite {
        name: "eBPF compiler",
        purpose: "build the eBPF program",
        needed_by: &[Task::Build],
        install_method: InstallMethod::Custom(detect_ebpf_compiler, ebpf_compiler_install_plan),
    },
    Prerequisite {
        name: "bpf-linker",
        purpose: "link the eBPF program",
        needed_by: &[Task::Build],
        install_method: InstallMethod::Custom(detect_bpf_linker, bpf_linker_install_plan),
    },
    Prerequisite {
        name: "libfaketime",
        purpose: "simulate clock jumps on a lab node",
        needed_by: &[Task::Lab],
        install_method: InstallMethod::Packages(
            match Arch::HOST {
                Arch::Amd64 => "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
                Arch::Arm64 => "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
            },
            "libfaketime",
        ),
    },
    Prerequisite {
        name: "BPF file system",
        purpose: "keep programs and maps while the agent restarts",
        needed_by: &[Task::Lab],
        install_method: InstallMethod::Custom(detect_bpffs_mount, bpffs_mount_plan),
    },
    Prerequisite {
        name: "rustfmt",
        purpose: "check the format",
        needed_by: &[Task::Style],
        install_method: InstallMethod::Custom(
            || program_version("cargo", &["fmt", "--version"]),
            || InstallPlan::from_rustup_args(&["component", "add", "rustfmt"]),
        ),
    },
    Prerequisite {
        name: "clippy",
        purpose: "lint the userspace code",
        needed_by: &[Task::Style],
        install_method: InstallMethod::Custom(
            || program_version("cargo", &["clippy", "--version"]),
            || InstallPlan::from_rustup_args(&["component", "add", "clippy"]),
        ),
    },
    Prerequisite {
        name: "eBPF clippy",
        purpose: "lint the eBPF program",
        needed_by: &[Task::Lint],
        install_method: InstallMethod::Custom(detect_ebpf_clippy, ebpf_clippy_install_plan),
    },
    Prerequisite {
        name: "Go",
        purpose: "build a control plane from Kubernetes' modules",
        needed_by: &[Task::ControlPlane],
        install_method: InstallMethod::Custom(
            || match go::find_go_binary() {
                Some(go) => program_version(go.to_str()?, &["version"]),
                None => env::var(ASSETS_ENV_VAR).ok(),
            },
            go::install_plan,
        ),
    },
    Prerequisite {
        name: "Debian's keys",
        purpose: "verify the downloaded kernels",
        needed_by: QEMU_TASKS,
        install_method: InstallMethod::Packages(
            "/usr/share/keyrings/debian-archive-keyring.gpg",
            "debian-archive-keyring",
        ),
    },
    Prerequisite {
        name: "Rust for musl",
        purpose: "build a static binary",
        needed_by: &[Task::Package, Task::Image],
        install_method: InstallMethod::Custom(
            || detect_rust_target(Arch::HOST),
            || InstallPlan::from_rustup_args(&["target", "add", Arch::HOST.musl_target()]),
        ),
    },
    Prerequisite {
        name: "cross Rust",
        purpose: "build for the other architecture",
        needed_by: &[Task::Cross, Task::Kernel],
        install_method: InstallMethod::Custom(
            || detect_rust_target(Arch::CROSS),
            || InstallPlan::from_rustup_args(&["target", "add", Arch::CROSS.musl_target()]),
        ),
    },
    Prerequisite {
        name: "cross gcc",
        purpose: "build the agent's TLS for the other architecture",
        needed_by: &[Task::Cross],
        install_method: InstallMethod::Packages(
            Arch::CROSS.c_cross_compiler().0,
            Arch::CROSS.c_cross_compiler().1,
        ),
    },
    Prerequisite {
        name: "CNI plugins",
        purpose: "connect containers to a node's network",
        needed_by: &[Task::ControlPlane],
        install_method: InstallMethod::Packages(
            "/usr/lib/cni/bridge",
            "containernetworking-plugins",
        ),
    },
    Prerequisite {
        name: "nginx' stream module",
        purpose: "pass plain TCP through an ingress controller",
        needed_by: &[Task::ControlPlane],
        install_method: InstallMethod::Packages(
            "/usr/lib/nginx/modules/ngx_stream_module.so",
            "libnginx-mod-stream",
        ),
    },
];

fn parse_required_program(tasks: &'static [Task], line: &'static str) -> Option<Prerequisite> {
    let (name, rest) = line.trim().split_once(' ')?;
    let (packages, purpose) = rest.trim_start().split_once(' ')?;
    Some(Prerequisite {
        name,
        purpose: purpose.trim_start(),
        needed_by: tasks,
        install_method: InstallMethod::Packages(name, packages),
    })
}

fn detect_rust_target(arch: Arch) -> Option<String> {
    let installed = host::capture_stdout("rustup", &["target", "list", "--installed"])?;
    installed
        .lines()
        .find(|target| *target == arch.musl_target())
        .map(Into::into)
}

fn detect_bpffs_mount() -> Option<String> {
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    let mut mounts = mounts.lines().map(|line| line.split(' ').skip(1).take(2));
    let is_mounted = mounts.any(|fields| fields.eq([BPFFS_PATH, "bpf"]));
    is_mounted.then(|| format!("mounted at {BPFFS_PATH}"))
}

fn bpffs_mount_plan() -> InstallPlan {
    let mut mount = host::root_command("mount");
    mount.args(["-t", "bpf", "bpf", BPFFS_PATH]);
    InstallPlan {
        commands: vec![mount],
        ..InstallPlan::default()
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_xtask_task_requires_some_host_tool_and_the_tool_names_are_unique() {
        for task in Task::value_variants() {
            assert!(
                PREREQUISITES
                    .iter()
                    .any(|prerequisite| prerequisite.is_needed_by(&[*task])),
                "{task:?}"
            );
        }
        let mut names: Vec<_> = PREREQUISITES
            .iter()
            .map(|prerequisite| prerequisite.name)
            .collect();
        names.sort_unstable();
        names.dedup();
        let programs = REQUIRED_PROGRAMS
            .iter()
            .flat_map(|(_, lines)| lines.lines());
        assert_eq!(names.len(), programs.count() + OTHER_PREREQUISITES.len());
    }
}
