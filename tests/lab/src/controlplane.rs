//! A real control plane on a machine of the lab: etcd, Kubernetes' API server, controllers and
//! scheduler, each a program of that name in one directory.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use ipnet::Ipv4Net;

use crate::{
    cluster::write_private,
    error::{Error, Result},
    ip_families::{IpFamilies, listed},
    netns::NetNs,
    process::Process,
};

/// How long a part of it may take to be ready: seconds of one core, which others may want.
const START: Duration = Duration::from_secs(120);
/// The port of the API server.
pub(crate) const PORT: u16 = 6443;
/// By which tokens of service accounts are signed.
const KEY: &str = "service-accounts.key";
/// By which servers behind the API server know it, such as metrics-server.
const PROXY: &str = "front-proxy";
/// Whence Services have their cluster IPs.
pub(crate) const SERVICES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);
/// A node that was silent for so long is gone, and its pods are made elsewhere after this many
/// seconds: minutes by default, which nobody waits for in a lab.
const SILENT: &str = "10s";
const TOLERATED: u32 = 2;

/// A control plane. Dropping it ends it.
#[derive(Debug)]
pub struct ControlPlane {
    programs: PathBuf,
    namespace: NetNs,
    address: IpAddr,
    families: IpFamilies,
    dir: PathBuf,
    /// The controllers, the scheduler, and last the API server.
    running: Mutex<Vec<Process>>,
    _etcd: Process,
}

impl ControlPlane {
    /// Starts it in a namespace that has this address on the LAN, for a cluster of these families, with its files in `dir`; returns
    /// when it answers. Its parts and `kubectl` are in the directory `programs`.
    ///
    /// # Errors
    /// Where a part of it does not start, with the end of what it said.
    pub fn start(
        programs: &Path,
        namespace: NetNs,
        address: Ipv4Addr,
        families: IpFamilies,
        dir: &Path,
    ) -> Result<Self> {
        let address = families.primary(address);
        fs::create_dir_all(dir).map_err(Error::io(dir.display()))?;
        write_identities(dir, address)?;
        let files = dir.display();
        namespace.sh(&format!(
            "openssl genrsa -out {files}/{KEY} 2048
             openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=front-proxy \
                 -keyout {files}/{PROXY}.key -out {files}/{PROXY}.crt 2>&1"
        ))?;
        let args = format!("--data-dir {files}/etcd --log-level=warn");
        let plane = Self {
            _etcd: part(programs, &namespace, dir, "etcd", &args)?,
            programs: programs.to_owned(),
            namespace,
            address,
            families,
            dir: dir.to_owned(),
            running: Mutex::default(),
        };
        plane.start_server()?;
        Ok(plane)
    }

    /// The file by which the one who may do everything reaches the API server.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    /// Runs `kubectl` as the one who may do everything; gives what it printed.
    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        self.with_kubectl(|program, config| {
            let args = [&["--kubeconfig", config], args].concat();
            self.namespace.run(program, &args)
        })
    }

    /// `kubectl apply -f -` of these objects.
    pub fn apply(&self, yaml: &str) -> Result<String> {
        self.with_kubectl(|program, config| {
            let args = ["--kubeconfig", config, "apply", "-f", "-"];
            self.namespace.feed(program, &args, yaml)
        })
    }

    fn with_kubectl<T>(&self, run: impl FnOnce(&str, &str) -> T) -> T {
        let program = self.programs.join("kubectl").display().to_string();
        run(&program, &self.kubeconfig().display().to_string())
    }

    /// Ends the API server at once; whoever asks is refused by the machine. The controllers and
    /// the scheduler end with it, as they do where they have lost their leases.
    pub fn stop_server(&self) {
        self.set(Vec::new());
    }

    /// Starts it again, and them; returns when it answers.
    pub fn start_server(&self) -> Result<()> {
        let (address, dir) = (self.address, self.dir.display());
        let services = listed(&self.families.nets(SERVICES));
        let part = |name, args: &str| part(&self.programs, &self.namespace, &self.dir, name, args);
        let server = format!(
            "--etcd-servers=http://127.0.0.1:2379 --bind-address {address} \
             --advertise-address {address} --secure-port {PORT} --cert-dir {dir} \
             --token-auth-file {dir}/tokens.csv --authorization-mode=RBAC --allow-privileged \
             --service-cluster-ip-range {services} \
             --service-account-issuer=https://kubernetes.default.svc \
             --service-account-signing-key-file {dir}/{KEY} \
             --service-account-key-file {dir}/{KEY} \
             --default-not-ready-toleration-seconds {TOLERATED} \
             --default-unreachable-toleration-seconds {TOLERATED} \
             --kubelet-preferred-address-types=InternalIP \
             --client-ca-file {dir}/{PROXY}.crt --requestheader-client-ca-file {dir}/{PROXY}.crt \
             --requestheader-allowed-names={PROXY} \
             --proxy-client-cert-file {dir}/{PROXY}.crt --proxy-client-key-file {dir}/{PROXY}.key \
             --requestheader-username-headers=X-Remote-User \
             --requestheader-group-headers=X-Remote-Group \
             --requestheader-extra-headers-prefix=X-Remote-Extra-"
        );
        // It is on no network of the cluster's Services: it asks their endpoints. What it has in
        // hand when it is asked to end is not waited for.
        let server = server + " --enable-aggregator-routing=true --shutdown-delay-duration=0s";
        let server = part("kube-apiserver", &server)?;
        server.wait_ready(START, || self.kubectl(&["get", "--raw=/readyz"]).map(drop))?;

        let scheduler = format!("--kubeconfig {dir}/admin.kubeconfig --leader-elect=false");
        // With an autoscaler that nobody needs to wait for.
        let controllers = format!(
            "{scheduler} --service-account-private-key-file {dir}/{KEY} \
             --root-ca-file {dir}/apiserver.crt --node-monitor-period=1s \
             --node-monitor-grace-period {SILENT} \
             --horizontal-pod-autoscaler-sync-period=1s \
             --horizontal-pod-autoscaler-cpu-initialization-period=1s \
             --horizontal-pod-autoscaler-initial-readiness-delay=1s"
        );
        let controllers = part("kube-controller-manager", &controllers)?;
        self.set(vec![
            controllers,
            part("kube-scheduler", &scheduler)?,
            server,
        ]);
        Ok(())
    }

    fn set(&self, running: Vec<Process>) {
        let mut now = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        *now = running;
    }
}

fn part(programs: &Path, namespace: &NetNs, dir: &Path, name: &str, args: &str) -> Result<Process> {
    let program = programs.join(name).display().to_string();
    let args: Vec<&str> = args.split(' ').collect();
    namespace.start(&program, &args, &dir.join(format!("{name}.log")))
}

/// Who may ask, and how: one who may do everything.
fn write_identities(dir: &Path, address: IpAddr) -> Result<()> {
    let authority = dir.join("apiserver.crt");
    let config = format!(
        "apiVersion: v1
kind: Config
clusters:
- {{name: lab, cluster: {{server: 'https://{}', certificate-authority: {}}}}}
users: [{{name: admin, user: {{token: lab-admin-token}}}}]
contexts: [{{name: lab, context: {{cluster: lab, user: admin}}}}]
current-context: lab
",
        SocketAddr::from((address, PORT)),
        authority.display(),
    );
    write_private(&dir.join("admin.kubeconfig"), &config)?;
    let tokens = "lab-admin-token,admin,admin,system:masters\n";
    write_private(&dir.join("tokens.csv"), tokens)
}
