//! The short-lived pods through which an image reaches the nodes. Each runs the node's own `ctr`, in a read-only
//! view of the node's files.

use std::{cell::OnceCell, collections::BTreeSet, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::join_all;
use ipnet::IpNet;
use itertools::Itertools;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, PostParams},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{
    distributions::list_ctr_commands,
    image::is_loaded_image,
    progress::{describe_wait, report},
    survey::{Survey, parse_version, read_system_info},
};
use crate::remote::{
    Explain,
    agents::{NAMESPACE, PROGRAM},
    exec, find_status_code,
};

const DEFAULT_IMAGE: &str = "busybox:1.37.0";
const CONTAINER: &str = "helper";
const LABEL: &str = "app=naru-install";
/// The annotation with the name of the machine that has started a pod.
const OWNER_ANNOTATION: &str = "naru.dev/started-by";
/// The namespace of the pods before Naru has one. Pod Security does not restrict it.
const FIRST_NAMESPACE: &str = "kube-system";
/// The time after which a pod ends by itself, should the installer be killed.
const LIFETIME_SECS: u32 = 3600;
/// The time in which a kubelet must take up a pod. A node that has just died still counts as ready.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The places of `ctr` on k3s, RKE2 and other nodes, and of the helper's own programs.
const PATH: &str = "/var/lib/rancher/k3s/data/current/bin:/var/lib/rancher/rke2/bin:\
    /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/bin";
/// The label that keeps an image from the kubelet's garbage collection.
const PIN_LABEL: &str = "io.cri-containerd.pinned";
/// The first kernel that needs no BTF of its own.
const OLDEST_KERNEL_WITHOUT_BTF: (u32, u32) = (6, 8);

/// The job of the pods.
pub(super) enum Job<'a> {
    /// They wait for commands, in this image or else in the default one.
    RunCommands(Option<&'a str>),
    /// They make their nodes pull this image of Naru, and try its program.
    Pull(&'a str),
}

/// The pods of one run.
pub(super) struct Helpers {
    client: Client,
    namespace: &'static str,
    pull_secrets: Value,
    machine_name: String,
    timeout: Duration,
}

/// The pod on one node.
pub(super) struct Helper<'a> {
    helpers: &'a Helpers,
    pub(super) node: &'a Node,
    pod: Pod,
    /// The command that reaches the kubelet's containerd, once it has been found.
    ctr: OnceCell<Vec<String>>,
}

impl Helpers {
    /// Prepares pods that run beside the agents of `survey`, and with their credentials for registries.
    pub(super) fn new(client: &Client, survey: &Survey, timeout: Duration) -> Self {
        let agents = survey.find_installed("DaemonSet");
        let machine_name = nix::unistd::gethostname().unwrap_or_default();
        Self {
            client: client.clone(),
            namespace: agents.map_or(FIRST_NAMESPACE, |_| NAMESPACE),
            pull_secrets: agents.map_or(Value::Null, |it| {
                it.read_pod_spec()["imagePullSecrets"].clone()
            }),
            machine_name: machine_name.to_string_lossy().into_owned(),
            timeout,
        }
    }

    fn open_api(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    /// Creates a pod on each of `nodes`. Call [`Self::remove_pods`] afterwards, even if this fails.
    pub(super) async fn create_pods<'a>(
        &'a self,
        nodes: &[&'a Node],
        job: &Job<'_>,
    ) -> anyhow::Result<Vec<Helper<'a>>> {
        let created = nodes.iter().map(|node| async move {
            let pod = serde_json::from_value(self.build_pod(node, job))?;
            let pod = self.open_api().create(&PostParams::default(), &pod).await;
            let pod = pod.explain(format_args!("cannot create a pod in {}", self.namespace))?;
            Ok(Helper {
                helpers: self,
                node,
                pod,
                ctr: OnceCell::new(),
            })
        });
        join_all(created).await.into_iter().collect()
    }

    fn build_pod(&self, node: &Node, job: &Job<'_>) -> Value {
        let mut container = json!({
            "name": CONTAINER,
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
        });
        let mut volumes = Value::Null;
        match job {
            Job::Pull(image) => {
                container["image"] = (*image).into();
                container["command"] = json!([PROGRAM, "--version"]);
            }
            Job::RunCommands(image) => {
                container["image"] = image.unwrap_or(DEFAULT_IMAGE).into();
                container["command"] = json!(["sleep", LIFETIME_SECS.to_string()]);
                container["env"] = json!([{ "name": "PATH", "value": PATH }]);
                container["volumeMounts"] =
                    json!([{ "name": "host", "mountPath": "/host", "readOnly": true }]);
                let security = &mut container["securityContext"];
                security["runAsUser"] = 0.into();
                security["capabilities"]["add"] = json!(["SYS_CHROOT"]);
                security["seLinuxOptions"] = json!({ "type": "spc_t", "level": "s0" });
                // On some kernels, containerd's default profile denies the Unix socket that `ctr` needs.
                security["appArmorProfile"] = json!({ "type": "Unconfined" });
                volumes =
                    json!([{ "name": "host", "hostPath": { "path": "/", "type": "Directory" } }]);
            }
        }
        json!({
            "metadata": {
                "generateName": "naru-install-",
                "labels": { "app": "naru-install" },
                "annotations": { OWNER_ANNOTATION: self.machine_name },
            },
            "spec": {
                "nodeName": node.name_any(),
                "hostNetwork": true,
                "tolerations": [{ "operator": "Exists" }],
                "restartPolicy": "Never",
                "activeDeadlineSeconds": LIFETIME_SECS,
                "terminationGracePeriodSeconds": 0,
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "imagePullSecrets": self.pull_secrets,
                "containers": [container],
                "volumes": volumes,
            },
        })
    }

    /// Deletes this machine's pods, also those of a killed run, and all that have ended. It waits for no kubelet,
    /// because the node may be down.
    pub(super) async fn remove_pods(&self) -> anyhow::Result<()> {
        for namespace in [FIRST_NAMESPACE, NAMESPACE] {
            let api = Api::<Pod>::namespaced(self.client.clone(), namespace);
            let purpose = format!("cannot remove the pods with the label {LABEL} in {namespace}");
            for pod in api
                .list(&ListParams::default().labels(LABEL))
                .await
                .explain(&purpose)?
            {
                if pod.annotations().get(OWNER_ANNOTATION) == Some(&self.machine_name)
                    || matches!(read_phase(&pod), "Succeeded" | "Failed")
                {
                    let params = DeleteParams::default().grace_period(0);
                    let deleted = api.delete(&pod.name_any(), &params).await;
                    if find_status_code(&deleted) != Some(404) {
                        deleted.explain(&purpose)?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl Helper<'_> {
    /// Waits until the pod is ready for commands, or has done its job. Returns false if its node is down.
    pub(super) async fn wait_until_started(&self, job: &Job<'_>) -> anyhow::Result<bool> {
        let (started_at, api, name) =
            (Instant::now(), self.helpers.open_api(), self.pod.name_any());
        let (goal, remedy) = match job {
            Job::RunCommands(_) => (
                "Running",
                "name one that the node can get with --helper-image",
            ),
            Job::Pull(_) => (
                "Succeeded",
                "check --image, and that the node reaches its registry",
            ),
        };
        loop {
            let pod = api.get(&name).await.explain("cannot read the helper pod")?;
            let is_taken_up = pod
                .status
                .as_ref()
                .is_some_and(|it| it.start_time.is_some());
            let cause = describe_wait(&pod);
            if read_phase(&pod) == goal {
                return Ok(true);
            } else if !is_taken_up && started_at.elapsed() > KUBELET_TIMEOUT {
                return Ok(false);
            } else if cause.starts_with("ImagePullBackOff") || cause.starts_with("InvalidImageName")
            {
                bail!("the image cannot be pulled ({cause}); {remedy}");
            } else if read_phase(&pod) == "Failed" || started_at.elapsed() > self.helpers.timeout {
                bail!("the helper pod does not start: {cause}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks what the API server does not tell of the node, and returns the networks of its interfaces.
    pub(super) async fn inspect_node(&self) -> anyhow::Result<BTreeSet<IpNet>> {
        let reached = self.find_ctr().await;
        reached.context("containerd cannot be reached, so use a registry with --image")?;
        let kernel = read_system_info(self.node).and_then(|it| parse_version(&it.kernel_version));
        if kernel < Some(OLDEST_KERNEL_WITHOUT_BTF) {
            let has_btf = self
                .run(&["test", "-e", "/sys/kernel/btf/vmlinux"], &[])
                .await;
            has_btf.context(
                "a kernel without /sys/kernel/btf/vmlinux must be Linux 6.8 or newer; upgrade it",
            )?;
        }
        Ok(parse_networks(
            &self.run(&["ip", "-o", "address", "show"], &[]).await?,
        ))
    }

    /// Imports the image `name` from the archive that `build_archive` returns, unless the node has it, and pins it.
    pub(super) async fn load_image(
        &self,
        name: &str,
        build_archive: impl FnOnce() -> anyhow::Result<Vec<u8>>,
    ) -> anyhow::Result<()> {
        let node = self.node.name_any();
        let has_image = self.list_loaded_images().await?.iter().any(|it| it == name);
        if !has_image {
            report(format_args!("{node}: loading the image"));
            self.run_ctr(&["images", "import", "-"], &build_archive()?)
                .await?;
        }
        self.run_ctr(
            &["images", "label", name, &format!("{PIN_LABEL}=pinned")],
            &[],
        )
        .await?;
        report(format_args!("{node}: has the image"));
        Ok(())
    }

    /// Leaves the images of earlier installations to the kubelet's garbage collection, except those in `kept`.
    pub(super) async fn unpin_images(&self, kept: &[&str]) -> anyhow::Result<()> {
        let images = self.list_loaded_images().await?;
        for name in images.iter().filter(|name| !kept.contains(&name.as_str())) {
            self.run_ctr(&["images", "label", name, &format!("{PIN_LABEL}=")], &[])
                .await?;
        }
        Ok(())
    }

    async fn list_loaded_images(&self) -> anyhow::Result<Vec<String>> {
        let names = self.run_ctr(&["images", "list", "--quiet"], &[]).await?;
        Ok(names
            .lines()
            .filter(|it| is_loaded_image(it))
            .map(str::to_owned)
            .collect())
    }

    /// Returns the command of the first layout whose containerd has the helper's own container. A node can have a second
    /// containerd, such as Docker's.
    async fn find_ctr(&self) -> anyhow::Result<&[String]> {
        if let Some(ctr) = self.ctr.get() {
            return Ok(ctr);
        }
        let pod = self.helpers.open_api().get(&self.pod.name_any()).await;
        let pod = pod.explain("cannot read the helper pod")?;
        let mut errors = Vec::new();
        for ctr in list_ctr_commands(self.node) {
            match self
                .run_on_host(&ctr, &["containers", "list", "--quiet"], &[])
                .await
            {
                Ok(ids) if lists_container_of(&pod, &ids) => {
                    return Ok(self.ctr.get_or_init(|| ctr));
                }
                Ok(_) => errors.push(anyhow!(
                    "the kubelet does not use that of `{}`",
                    ctr.join(" ")
                )),
                Err(error) => errors.push(error),
            }
        }
        // The first layout is the one that the node indicates.
        Err(errors.into_iter().next().context("no layout is known")?)
    }

    async fn run_ctr(&self, args: &[&str], input: &[u8]) -> anyhow::Result<String> {
        self.run_on_host(self.find_ctr().await?, args, input).await
    }

    async fn run_on_host(
        &self,
        program: &[String],
        args: &[&str],
        input: &[u8],
    ) -> anyhow::Result<String> {
        let mut command = vec!["chroot", "/host"];
        command.extend(program.iter().map(String::as_str));
        command.extend(args);
        self.run(&command, input).await
    }

    async fn run(&self, command: &[&str], input: &[u8]) -> anyhow::Result<String> {
        let (line, limit) = (command.join(" "), self.helpers.timeout);
        let output =
            exec::run_command(&self.helpers.client, (&self.pod, CONTAINER), command, input);
        let Ok(output) = timeout(limit, output).await else {
            bail!("`{line}` has not ended within {limit:?}; on a slow link, raise --timeout");
        };
        let output = output.with_context(|| format!("`{line}`"))?;
        let message = output.stderr.lines().last().unwrap_or("no message");
        ensure!(output.exit_status == 0, "`{line}` fails: {message}");
        Ok(output.stdout)
    }
}

/// Returns whether the lines of `ids` include the container of `pod`. Any container will do if its ID is unknown.
fn lists_container_of(pod: &Pod, ids: &str) -> bool {
    let status = pod.status.as_ref();
    let own = status.and_then(|status| {
        status
            .container_statuses
            .as_ref()?
            .first()?
            .container_id
            .as_ref()
    });
    let own = own.and_then(|url| url.strip_prefix("containerd://"));
    ids.lines().any(|id| own.is_none_or(|own| own == id.trim()))
}

fn read_phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|it| it.phase.as_deref());
    phase.unwrap_or_default()
}

/// Returns the networks of global scope in the output of `ip -o address`.
fn parse_networks(listing: &str) -> BTreeSet<IpNet> {
    let global = listing
        .lines()
        .filter(|line| line.contains("scope global") || line.contains("scope site"));
    let pairs = global.flat_map(|line| line.split_whitespace().tuple_windows());
    let networks = pairs.filter(|(word, _)| matches!(*word, "inet" | "inet6"));
    let networks = networks.filter_map(|(_, network)| network.parse::<IpNet>().ok());
    networks.map(|network| network.trunc()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_containerd_with_the_helper_is_that_of_the_kubelet() -> serde_json::Result<()> {
        let status = json!({ "containerStatuses": [{ "containerID": "containerd://b2" }] });
        let pod = serde_json::from_value(json!({ "status": status }))?;
        assert!(lists_container_of(&pod, "a1\nb2\n"));
        assert!(!lists_container_of(&pod, "a1\n"));
        assert!(!lists_container_of(&Pod::default(), ""));
        Ok(())
    }

    #[test]
    fn the_networks_of_a_node_leave_out_loopback_and_link_local() {
        let listing = "1: lo    inet 127.0.0.1/8 scope host lo\\       valid_lft forever
            2: eth0    inet 192.168.56.101/24 brd 192.168.56.255 scope global eth0\\  valid_lft forever
            2: eth0    inet6 fd00::65/64 scope global \\       valid_lft forever
            2: eth0    inet6 fe80::1/64 scope link \\       valid_lft forever";
        assert_eq!(
            parse_networks(listing).iter().join(" "),
            "192.168.56.0/24 fd00::/64"
        );
    }
}
