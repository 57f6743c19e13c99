//! Runs a real Kubernetes control plane on a lab machine: etcd, kube-apiserver,
//! kube-controller-manager and kube-scheduler. All binaries come from one directory.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use ipnet::Ipv4Net;

use crate::{
    cluster::write_private_file,
    error::{Error, Result},
    ip_families::{IpFamilies, join_with_commas},
    netns::NetNs,
    process::Process,
};

/// Timeout for the API server to become ready. Startup needs several seconds of CPU time, and other
/// tests may compete for the CPU.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The HTTPS port of the API server.
pub(crate) const API_SERVER_PORT: u16 = 6443;
/// File name of the private key that signs ServiceAccount tokens.
const SIGNING_KEY: &str = "service-accounts.key";
/// Common name and file stem of the client certificate that the API server presents to aggregated
/// API servers, such as metrics-server.
const FRONT_PROXY: &str = "front-proxy";
/// The range from which cluster IPs are allocated.
pub(crate) const SERVICE_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);
/// A node without heartbeats for `NODE_GRACE_PERIOD` is marked unreachable, and its pods are
/// evicted `TOLERATION_SECS` later. The Kubernetes defaults add up to minutes, which is too slow
/// for tests.
const NODE_GRACE_PERIOD: &str = "10s";
const TOLERATION_SECS: u32 = 2;

/// A running Kubernetes control plane. Dropping this value kills its processes.
#[derive(Debug)]
pub struct ControlPlane {
    binary_dir: PathBuf,
    namespace: NetNs,
    address: IpAddr,
    families: IpFamilies,
    data_dir: PathBuf,
    etcd_url: String,
    /// The kube-controller-manager, kube-scheduler and kube-apiserver processes, in the order in
    /// which they are killed.
    processes: Mutex<Vec<Process>>,
    _etcd: Process,
}

impl ControlPlane {
    /// Starts the control plane and waits until the API server is ready.
    ///
    /// `address` is the LAN address of `namespace`, and `families` are the cluster's IP families.
    /// `binary_dir` holds the component binaries and `kubectl`. Data, keys and logs are written to
    /// `dir`.
    ///
    /// # Errors
    /// Returns an error with the tail of the component's log if a component fails to start.
    pub fn start(
        binary_dir: &Path,
        namespace: NetNs,
        address: Ipv4Addr,
        families: IpFamilies,
        dir: &Path,
    ) -> Result<Self> {
        let address = families.primary_address(address);
        let etcd = Ipv4Addr::LOCALHOST;
        let control_plane =
            Self::start_etcd(binary_dir, namespace, (address, etcd), families, dir)?;
        control_plane.start_api_server()?;
        Ok(control_plane)
    }

    /// Starts only etcd and the API server, for IPv4. The arguments are those of [`Self::start`].
    ///
    /// # Errors
    /// Returns an error with the tail of the component's log if a component fails to start.
    pub fn start_without_controllers(
        binary_dir: &Path,
        namespace: NetNs,
        address: Ipv4Addr,
        dir: &Path,
    ) -> Result<Self> {
        let addresses = (address.into(), Ipv4Addr::LOCALHOST);
        let control_plane =
            Self::start_etcd(binary_dir, namespace, addresses, IpFamilies::Ipv4, dir)?;
        control_plane.replace_processes(vec![control_plane.spawn_ready_api_server()?]);
        Ok(control_plane)
    }

    /// Returns the namespace in which the control plane runs.
    pub(crate) fn namespace(&self) -> &NetNs {
        &self.namespace
    }

    /// Writes the credentials for the API server at `address`, and starts only etcd, at
    /// `etcd_address`.
    pub(crate) fn start_etcd(
        binary_dir: &Path,
        namespace: NetNs,
        (address, etcd_address): (IpAddr, Ipv4Addr),
        families: IpFamilies,
        dir: &Path,
    ) -> Result<Self> {
        fs::create_dir_all(dir).map_err(Error::io(dir.display()))?;
        write_admin_credentials(dir, address)?;
        let files = dir.display();
        namespace.run_shell(&format!(
            "openssl genrsa -out {files}/{SIGNING_KEY} 2048
             openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=front-proxy \
                 -keyout {files}/{FRONT_PROXY}.key -out {files}/{FRONT_PROXY}.crt 2>&1"
        ))?;
        let etcd_url = format!("http://{etcd_address}:2379");
        let args = format!(
            "--data-dir {files}/etcd --log-level=warn --listen-client-urls {etcd_url} \
             --advertise-client-urls {etcd_url}"
        );
        Ok(Self {
            _etcd: spawn_component(binary_dir, &namespace, dir, "etcd", &args)?,
            binary_dir: binary_dir.to_owned(),
            namespace,
            address,
            families,
            data_dir: dir.to_owned(),
            etcd_url,
            processes: Mutex::default(),
        })
    }

    /// Writes `ca.crt` and `sa.key` as kubeadm names them, and one certificate for API servers at
    /// all of `addresses`. Returns their directory.
    pub(crate) fn write_shared_certificates(&self, addresses: &[IpAddr]) -> Result<&Path> {
        let names: String = addresses.iter().map(|ip| format!("IP:{ip},")).collect();
        let new_certificate =
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30";
        self.namespace.run_shell(&format!(
            "cd {}
             cp -p {SIGNING_KEY} sa.key
             {new_certificate} -subj /CN=ca -keyout ca.key -out ca.crt
             {new_certificate} -subj /CN=kube-apiserver -keyout apiserver.key -out apiserver.crt \
                 -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
                 -addext subjectAltName={names}IP:10.96.0.1,DNS:kubernetes.default.svc
             cat ca.crt >> apiserver.crt",
            self.data_dir.display()
        ))?;
        Ok(&self.data_dir)
    }

    /// Returns the path of the cluster administrator's kubeconfig.
    pub fn kubeconfig_path(&self) -> PathBuf {
        self.data_dir.join("admin.kubeconfig")
    }

    /// Runs `kubectl` as the cluster administrator and returns its stdout.
    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        self.with_kubectl_paths(|program, config| {
            let args = [&["--kubeconfig", config], args].concat();
            self.namespace.run(program, &args)
        })
    }

    /// Applies YAML manifests with `kubectl apply -f -`.
    pub fn apply_yaml(&self, yaml: &str) -> Result<String> {
        self.with_kubectl_paths(|program, config| {
            let args = ["--kubeconfig", config, "apply", "-f", "-"];
            self.namespace.run_with_stdin(program, &args, yaml)
        })
    }

    fn with_kubectl_paths<T>(&self, run: impl FnOnce(&str, &str) -> T) -> T {
        let program = self.binary_dir.join("kubectl").display().to_string();
        run(&program, &self.kubeconfig_path().display().to_string())
    }

    /// Kills the API server, so that connections to it are refused. Also kills the controller
    /// manager and the scheduler, which in a real cluster exit when they lose their leases.
    pub fn stop_api_server(&self) {
        self.replace_processes(Vec::new());
    }

    /// Starts the API server, waits until it is ready, then starts the controller manager and the
    /// scheduler.
    pub fn start_api_server(&self) -> Result<()> {
        self.start_controllers(Some(self.spawn_ready_api_server()?))
    }

    fn spawn_ready_api_server(&self) -> Result<Process> {
        let server = self.spawn_api_server(&self.namespace, self.address, "kube-apiserver.log")?;
        self.wait_for_api_server(&server, self.address)?;
        Ok(server)
    }

    /// Waits until the API server at `address` is ready.
    pub(crate) fn wait_for_api_server(&self, server: &Process, address: IpAddr) -> Result<()> {
        let url = format!(
            "--server=https://{}",
            SocketAddr::from((address, API_SERVER_PORT))
        );
        server.wait_ready(START_TIMEOUT, || {
            self.kubectl(&[&url, "get", "--raw=/readyz"]).map(drop)
        })
    }

    /// Spawns an API server at `address` of `namespace`. `log` is the name of its log file.
    pub(crate) fn spawn_api_server(
        &self,
        namespace: &NetNs,
        address: IpAddr,
        log: &str,
    ) -> Result<Process> {
        let (etcd_url, dir) = (&self.etcd_url, self.data_dir.display());
        let services = join_with_commas(&self.families.map_subnet(SERVICE_CIDR));
        let server = format!(
            "--etcd-servers={etcd_url} --bind-address {address} \
             --advertise-address {address} --secure-port {API_SERVER_PORT} --cert-dir {dir} \
             --token-auth-file {dir}/tokens.csv --authorization-mode=RBAC --allow-privileged \
             --service-cluster-ip-range {services} \
             --service-account-issuer=https://kubernetes.default.svc \
             --service-account-signing-key-file {dir}/{SIGNING_KEY} \
             --service-account-key-file {dir}/{SIGNING_KEY} \
             --default-not-ready-toleration-seconds {TOLERATION_SECS} \
             --default-unreachable-toleration-seconds {TOLERATION_SECS} \
             --kubelet-preferred-address-types=InternalIP \
             --client-ca-file {dir}/{FRONT_PROXY}.crt --requestheader-client-ca-file {dir}/{FRONT_PROXY}.crt \
             --requestheader-allowed-names={FRONT_PROXY} \
             --proxy-client-cert-file {dir}/{FRONT_PROXY}.crt --proxy-client-key-file {dir}/{FRONT_PROXY}.key \
             --requestheader-username-headers=X-Remote-User \
             --requestheader-group-headers=X-Remote-Group \
             --requestheader-extra-headers-prefix=X-Remote-Extra-"
        );
        // The API server cannot reach cluster IPs, so it connects directly to the endpoints of
        // aggregated APIs. On shutdown it does not wait for requests in flight.
        let server = server + " --enable-aggregator-routing=true --shutdown-delay-duration=0s";
        let program = self.binary_dir.join("kube-apiserver").display().to_string();
        let args: Vec<&str> = server.split(' ').collect();
        namespace.spawn_process(&program, &args, &self.data_dir.join(log))
    }

    /// Starts the controller manager and the scheduler, which are killed together with `server`.
    pub(crate) fn start_controllers(&self, server: Option<Process>) -> Result<()> {
        let dir = self.data_dir.display();
        let spawn = |name, args: &str| {
            spawn_component(
                &self.binary_dir,
                &self.namespace,
                &self.data_dir,
                name,
                args,
            )
        };
        let scheduler = format!("--kubeconfig {dir}/admin.kubeconfig --leader-elect=false");
        // Short periods make the HorizontalPodAutoscaler react within seconds.
        let controllers = format!(
            "{scheduler} --service-account-private-key-file {dir}/{SIGNING_KEY} \
             --root-ca-file {dir}/apiserver.crt --node-monitor-period=1s \
             --node-monitor-grace-period {NODE_GRACE_PERIOD} \
             --horizontal-pod-autoscaler-sync-period=1s \
             --horizontal-pod-autoscaler-cpu-initialization-period=1s \
             --horizontal-pod-autoscaler-initial-readiness-delay=1s"
        );
        let controllers = spawn("kube-controller-manager", &controllers)?;
        let processes = [controllers, spawn("kube-scheduler", &scheduler)?];
        self.replace_processes(processes.into_iter().chain(server).collect());
        Ok(())
    }

    fn replace_processes(&self, processes: Vec<Process>) {
        let mut current = self
            .processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *current = processes;
    }
}

fn spawn_component(
    binary_dir: &Path,
    namespace: &NetNs,
    dir: &Path,
    name: &str,
    args: &str,
) -> Result<Process> {
    let program = binary_dir.join(name).display().to_string();
    let args: Vec<&str> = args.split(' ').collect();
    namespace.spawn_process(&program, &args, &dir.join(format!("{name}.log")))
}

/// Writes the administrator's kubeconfig and the API server's static token file.
fn write_admin_credentials(dir: &Path, address: IpAddr) -> Result<()> {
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
        SocketAddr::from((address, API_SERVER_PORT)),
        authority.display(),
    );
    write_private_file(&dir.join("admin.kubeconfig"), &config)?;
    let tokens = "lab-admin-token,admin,admin,system:masters\n";
    write_private_file(&dir.join("tokens.csv"), tokens)
}
