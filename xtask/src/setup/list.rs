//! The list of all prerequisites that the set-up can detect and install.

use std::{env, sync::LazyLock};

use ebpf_toolchain::RUST_VERSION;

use super::{
    ebpf, go, kernel,
    prerequisite::{InstallMethod, InstallPlan, Prerequisite, Task},
    ufw,
};
use crate::{
    arch::Arch,
    host::{self, RootAccess, program_version},
};

/// The environment variable that names a directory of control plane binaries, as in
/// controller-runtime's `envtest`.
pub(crate) const ASSETS_ENV_VAR: &str = "KUBEBUILDER_ASSETS";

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
const REQUIRED_PROGRAMS: &[(&[Task], &str)] = &[
    (
        &[Task::Build],
        "cc                  gcc,libc6-dev      build what the agent links to",
    ),
    (
        &[Task::Demo, Task::Lab, Task::Kernel],
        "ip                  iproute2           create the lab's network
         ethtool             ethtool            set the offloads of the lab's devices
         mount               mount              mount the BPF file system
         nsenter             util-linux         run commands on the lab's nodes",
    ),
    (
        &[Task::Lab, Task::Kernel],
        "bird                bird2              learn routes from the lab's nodes
         sysctl              procps             configure the lab's nodes",
    ),
    (
        &[Task::Lab, Task::Kernel, Task::Vm],
        "modprobe            kmod               find and load kernel modules",
    ),
    (
        &[Task::Lab],
        "nft                 nftables           install CNI-like rules on the lab's nodes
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
         /usr/bin/python3    python3            run the servers of the start pages",
    ),
    (
        &[Task::Ufw],
        "ufw                 ufw                try the remedies for a firewall on the lab's nodes",
    ),
    (
        &[Task::Servers],
        "redis-server        redis-server       serve from localhost with default settings
         unbound             unbound            serve from localhost with default settings
         /usr/share/dns/root.key dns-root-data   give Unbound the trust anchor of its default settings
         sshd                openssh-server     share a host with a server that has default settings",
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
        &[Task::Kernel, Task::Vm, Task::Fresh],
        "qemu-system-x86_64  qemu-system-x86    run virtual machines",
    ),
    (
        &[Task::Vm, Task::Vagrant, Task::Fresh],
        "mmdebstrap          mmdebstrap         build a minimal Debian system",
    ),
    (
        &[Task::Vagrant],
        "sfdisk              fdisk              partition the disk of the Vagrant box
         mke2fs              e2fsprogs          format the disk of the Vagrant box
         qemu-img            qemu-utils         convert that disk for libvirt and VirtualBox",
    ),
    (
        &[Task::Package],
        "dpkg-deb            dpkg               build the Debian package",
    ),
    (
        &[Task::Package, Task::Image, Task::Install],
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
        "genext2fs           genext2fs          build the disk of the testbed's machines
         resize2fs           e2fsprogs          enlarge the disk of the testbed's machines
         newuidmap           uidmap             build that disk without being root
         vagrant             vagrant            check the Vagrantfile
         shellcheck          shellcheck         check the scripts of the testbed",
    ),
    (
        &[Task::ControlPlane],
        "containerd          containerd         run containers on a cluster's nodes
         docker-registry     docker-registry    serve the pushed image to a cluster's nodes
         busybox             busybox-static     provide a shell in containers
         runc                runc               run containers on a cluster's nodes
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
        &[Task::ControlPlane, Task::Twins],
        "ipset               ipset              keep the address sets of NetworkPolicies and firewalls",
    ),
    (
        &[Task::Bench, Task::Twins],
        "haproxy             haproxy            compare Naru with another load balancer",
    ),
    (
        &[Task::Lab],
        "keepalived          keepalived         test the move from VRRP, and compare failover times with it
         systemd-run         systemd            run the package's units on hosts of the lab",
    ),
];

/// The prerequisites that are not plain programs, or that need custom detection or installation.
const OTHER_PREREQUISITES: [Prerequisite; 19] = [
    Prerequisite {
        name: "Rust",
        purpose: "build the eBPF program",
        needed_by: &[Task::Build],
        install_method: InstallMethod::Custom(ebpf::detect_compiler, || {
            InstallPlan::from_rustup_args(&[
                "toolchain",
                "install",
                RUST_VERSION,
                "--profile=minimal",
            ])
        }),
    },
    Prerequisite {
        name: "rust-src",
        purpose: "build Rust's `core` for eBPF",
        needed_by: &[Task::Build],
        install_method: InstallMethod::Custom(ebpf::detect_library_source, || {
            InstallPlan::from_function(ebpf::install_library_source)
        }),
    },
    Prerequisite {
        name: "bpf-linker",
        purpose: "link the eBPF program",
        needed_by: &[Task::Build],
        install_method: InstallMethod::Custom(ebpf::detect_linker, || InstallPlan {
            compiles: true,
            ..InstallPlan::from_function(ebpf::build_linker)
        }),
    },
    Prerequisite {
        name: "root rights",
        purpose: "create network namespaces and load the eBPF program",
        needed_by: &[Task::Demo, Task::Lab, Task::Vagrant],
        install_method: InstallMethod::Custom(
            || (host::detect_root_access() != RootAccess::None).then(|| "available".to_owned()),
            || InstallPlan::manual("# log in as root, or as a user who may use sudo"),
        ),
    },
    Prerequisite {
        name: "br_netfilter",
        purpose: "filter bridged packets on the lab's nodes",
        needed_by: &[Task::Lab],
        install_method: InstallMethod::Custom(
            || kernel::detect_module("bridge/bridge-nf-call-iptables"),
            kernel::plan_br_netfilter_load,
        ),
    },
    Prerequisite {
        name: "nf_conntrack",
        purpose: "configure conntrack on the lab's nodes",
        needed_by: &[Task::Lab],
        install_method: InstallMethod::Custom(
            || kernel::detect_module("netfilter/nf_conntrack_max"),
            kernel::plan_conntrack_load,
        ),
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
        name: "lwIP",
        purpose: "connect to the lab's services with another TCP stack",
        needed_by: &[Task::Lab],
        install_method: InstallMethod::Packages(
            match Arch::HOST {
                Arch::Amd64 => "/usr/lib/x86_64-linux-gnu/liblwip.so",
                Arch::Arm64 => "/usr/lib/aarch64-linux-gnu/liblwip.so",
            },
            // The names of the library and of its package differ between Debian's releases.
            "liblwip-dev",
        ),
    },
    Prerequisite {
        name: "ufw's files",
        purpose: "run ufw on the lab's nodes without installing it",
        needed_by: &[Task::Twins],
        install_method: InstallMethod::Custom(ufw::detect_package, || {
            InstallPlan::from_function(ufw::unpack_package)
        }),
    },
    Prerequisite {
        name: "BPF file system",
        purpose: "keep programs and maps while the agent restarts",
        needed_by: &[Task::Demo, Task::Lab],
        install_method: InstallMethod::Custom(kernel::detect_bpffs_mount, kernel::plan_bpffs_mount),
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
        purpose: "lint the code",
        needed_by: &[Task::Style],
        install_method: InstallMethod::Custom(
            || program_version("cargo", &["clippy", "--version"]),
            || InstallPlan::from_rustup_args(&["component", "add", "clippy"]),
        ),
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
        purpose: "verify the downloaded kernels and packages",
        needed_by: &[Task::Kernel, Task::Vm, Task::Vagrant, Task::Fresh],
        install_method: InstallMethod::Packages(
            "/usr/share/keyrings/debian-archive-keyring.gpg",
            "debian-archive-keyring",
        ),
    },
    Prerequisite {
        name: "Rust for musl",
        purpose: "build a static binary",
        needed_by: &[Task::Package, Task::Image, Task::Install],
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
        purpose: "build TLS and zstd for the other architecture",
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
