//! Tests the Kustomize manifests and the Helm chart in `deploy/` with a real API server and real
//! Helm.

use std::{collections::BTreeMap, fs, path::Path};

use naru_lab::{KubeCluster, KubeOptions};
use serde_json::Value;

use self::deploy_env::{DeployEnv, NAMESPACE};
use crate::harness::{POOL, control_plane_dir, default_options, naru_binary, wait_until};

mod api_server;
mod deploy_env;
mod first_install;
mod image;
mod kube_proxy;
mod lifecycle;
mod mistakes;
mod monitoring;

/// The Prometheus operator's resources that the chart can create, as plural name and kind.
const PROMETHEUS_OPERATOR_KINDS: [(&str, &str); 2] = [
    ("podmonitors", "PodMonitor"),
    ("prometheusrules", "PrometheusRule"),
];

/// Helm values that override every default of the chart.
const NON_DEFAULT_VALUES: &str = "
prepareNode: false
image: {repository: registry.lan/naru, tag: 0.2.0, pullPolicy: Always}
imagePullSecrets: [{name: lan}]
replaceKubeProxy: false
apiServer: {host: 192.168.56.101, port: 443}
interfaces: ['eth*', flannel.1]
loadBalancerClass: naru.dev/naru
gossip: {existingSecret: mine}
crds: true
metrics:
  enabled: true
  podMonitor: true
  prometheusRule: true
  dashboard: true
  labels: {release: prometheus}
agent:
  args: [--no-preempt, --hold-down=30]
  resources: {limits: {memory: 256Mi}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
controller:
  replicas: 1
  args: []
  resources: {}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
";

/// Returns the absolute path of a file or directory in `deploy/`.
fn deploy_path(name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    root.join("deploy").join(name).display().to_string()
}

/// Returns the options of a cluster of two nodes.
pub(crate) fn two_node_options() -> KubeOptions {
    let mut options = default_options();
    options.topology.nodes.truncate(2);
    options
}

/// Runs Helm for Naru's namespace in a cluster with kubelets.
pub(crate) fn run_helm(kube: &KubeCluster, helm_args: &[&str]) -> naru_lab::Result<String> {
    let program = control_plane_dir().join("helm").display().to_string();
    let config = kube.control_plane().kubeconfig_path();
    let config = format!("--kubeconfig={}", config.display());
    let args = [helm_args, &["--namespace", NAMESPACE, &config]].concat();
    kube.lab().netns("nuc01").run(&program, &args)
}

pub(crate) fn install_chart(kube: &KubeCluster, helm_args: &[&str]) {
    let chart = deploy_path("helm/naru");
    run_helm(kube, &[&["install", "naru", &chart], helm_args].concat()).unwrap();
}

/// The Helm chart and the plain manifests define the same objects, and the API server accepts both.
#[test]
fn helm_chart_and_kustomize_render_the_same_objects() {
    let env = DeployEnv::new();
    env.run_helm(&["lint", "--strict"], "").unwrap();
    env.run_helm(&["lint", "--strict"], NON_DEFAULT_VALUES)
        .unwrap();

    let plain = env.render_kustomization();
    let chart = env.render_chart("");
    let mut expected = env.parse_objects(&plain);
    let mut rendered = env.parse_objects(&chart);
    let single = fs::read_to_string(deploy_path("single/naru.yaml")).unwrap();
    assert_eq!(env.parse_objects(&single), expected);
    // Helm neither creates nor deletes the namespace. The chart installs the CRDs itself.
    rendered.retain(|name, _| !name.ends_with(" naru-test"));
    for name in [
        "Namespace naru-system",
        "ValidatingAdmissionPolicy naru-keep-pools",
        "ValidatingAdmissionPolicyBinding naru-keep-pools",
        "Secret naru-gossip",
    ] {
        assert!(expected.remove(name).is_some(), "{name}");
    }
    expected.extend(env.parse_objects(&fs::read_to_string(deploy_path("crds.yaml")).unwrap()));
    let secret = rendered.remove("Secret naru-gossip").unwrap();
    assert_eq!(secret["data"], Value::Null);
    assert_eq!(
        env.render_chart(""),
        chart,
        "a GitOps tool would see a difference"
    );
    for (name, object) in &expected {
        assert_eq!(rendered.get(name), Some(object), "{name}");
    }
    let image = format!("naru.invalid/naru:{}", env!("CARGO_PKG_VERSION"));
    assert!(
        chart.contains(&image),
        "the chart's image tag differs from the crate version"
    );
    let names = |objects: &BTreeMap<String, Value>| objects.keys().cloned().collect::<Vec<_>>();
    assert_eq!(names(&rendered), names(&expected));

    env.apply(&fs::read_to_string(deploy_path("namespace.yaml")).unwrap());
    env.apply(
        &PROMETHEUS_OPERATOR_KINDS
            .map(prometheus_operator_crd)
            .concat(),
    );
    // The API server admits the test's pod only if its account exists.
    env.apply("{apiVersion: v1, kind: ServiceAccount, metadata: {name: naru-test, namespace: naru-system}}");
    let customized = env.render_chart(NON_DEFAULT_VALUES);
    for yaml in [&plain, &chart, &customized] {
        env.apply_dry_run(yaml).unwrap();
    }
    let count_crds = |values: &str| {
        env.render_chart(values)
            .matches("kind: CustomResource")
            .count()
    };
    assert_eq!(
        [count_crds("crds: true"), count_crds("crds: false")],
        [8, 0]
    );

    let replacing_kube_proxy = env.render_chart("replaceKubeProxy: true");
    assert!(replacing_kube_proxy.contains("--replace-kube-proxy=true"));

    let routed = env.render_chart("routedClusterIPs: true");
    assert!(routed.contains("--routed-cluster-ips"));

    assert_helm_values_are_applied(&env, &env.parse_objects(&customized));
    let chart = env
        .run_helm(&["template", "naru", "--skip-tests"], "")
        .unwrap();
    assert_naru_check_accepts(&env, &[("chart", &chart), ("kustomized", &plain)]);
}

/// Asserts that the objects rendered with [`NON_DEFAULT_VALUES`] reflect those values, that `naru`
/// accepts the resulting flags, and that the chart's schema rejects invalid values.
fn assert_helm_values_are_applied(env: &DeployEnv, objects: &BTreeMap<String, Value>) {
    for (object, expected) in [
        (
            "DaemonSet naru-agent",
            "--replace-kube-proxy=false --daemonset=naru-system/naru-agent \
             --interface=eth* --interface=flannel.1 \
             --load-balancer-class=naru.dev/naru --metrics=$(POD_IP):7948 --no-preempt \
             --hold-down=30",
        ),
        (
            "Deployment naru-controller",
            "--load-balancer-class=naru.dev/naru --metrics=$(POD_IP):7948",
        ),
    ] {
        let container = &objects[object]["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["image"], "registry.lan/naru:0.2.0");
        let args = container["args"].as_array().unwrap().iter();
        let args: Vec<&str> = args.map(|arg| arg.as_str().unwrap()).collect();
        assert!(args.join(" ").ends_with(expected), "{args:?}");
        let mut args: Vec<_> = args
            .iter()
            .map(|arg| arg.replace("$(POD_IP)", "10.0.0.1"))
            .collect();
        args.push("--help".to_owned());
        env.control_plane_netns()
            .run(&naru_binary().display().to_string(), &args)
            .unwrap();
    }
    let agent = &objects["DaemonSet naru-agent"]["spec"]["template"]["spec"];
    assert_eq!(agent["initContainers"], Value::Null);
    let variables = agent["containers"][0]["env"].to_string();
    assert!(
        variables.contains(r#""value":"192.168.56.101""#),
        "{variables}"
    );
    let volumes = agent["volumes"].to_string();
    assert!(volumes.contains(r#""secretName":"mine""#), "{volumes}");
    assert!(!objects.contains_key("Secret naru-gossip"));
    assert_eq!(
        objects["ConfigMap naru-dashboard"]["data"]["naru.json"],
        fs::read_to_string(deploy_path("grafana/naru.json")).unwrap()
    );

    for invalid_values in ["crds: maybe", "interface: eth0", "agent: {args: [eth0]}"] {
        let error = env
            .run_helm(&["template", "naru"], invalid_values)
            .unwrap_err();
        assert!(error.to_string().contains("schema"), "{error}");
    }
}

/// Asserts that `naru check` parses all deployment manifests and reports their objects as unused.
fn assert_naru_check_accepts(env: &DeployEnv, rendered: &[(&str, &str)]) {
    let dir = env.lab.dir().join("rendered");
    fs::create_dir(&dir).unwrap();
    for (name, yaml) in rendered {
        fs::write(dir.join(format!("{name}.yaml")), yaml).unwrap();
    }
    for dir in [&deploy_path(""), &dir.display().to_string()] {
        let check = ["check", dir.as_str()];
        let output = env
            .control_plane_netns()
            .run(&naru_binary().display().to_string(), &check);
        let output = output.unwrap();
        assert!(output.ends_with("valid: 0 services\n"), "{output}");
        let notes = output.lines().filter(|line| line.starts_with("note: "));
        assert!(notes.clone().count() > 10, "{output}");
        for note in notes {
            assert!(note.contains("naru does not use"), "{note}");
        }
    }
}

/// Installing, upgrading, uninstalling and reinstalling the chart loses neither the gossip key nor
/// a pool.
#[test]
fn helm_upgrade_and_reinstall_preserve_the_gossip_key_and_pools() {
    let env = DeployEnv::new();
    env.run_helm(&["install", "naru", "--create-namespace"], "")
        .unwrap();
    // The first agent would write the key.
    let key = "YWdlbnQ=";
    let patch = format!(r#"{{"data":{{"key":"{key}"}}}}"#);
    env.run_client(
        &[
            "kubectl",
            "patch",
            "-n",
            NAMESPACE,
            "secret/naru-gossip",
            "-p",
            &patch,
        ],
        "",
    )
    .unwrap();
    let pool_crd = "crd ipaddresspools.metallb.io";
    let path = r".metadata.labels.app\.kubernetes\.io/managed-by";
    assert_eq!(env.get_field(pool_crd, path), "Helm");
    wait_until("the API server accepts pools", || {
        env.control_plane.apply_yaml(POOL).is_ok()
    });

    let output = env
        .run_helm(&["upgrade", "naru"], "controller: {replicas: 3}")
        .unwrap();
    assert!(output.contains("--set addresses="), "{output}");
    assert_eq!(env.gossip_key(), key);
    env.run_client(
        &["helm", "rollback", "naru", "1", "--namespace", NAMESPACE],
        "",
    )
    .unwrap();
    env.run_helm(&["upgrade", "naru"], "controller: {replicas: 3}")
        .unwrap();
    assert_eq!(env.gossip_key(), key);
    let replicas = env.get_field("deployment naru-controller", ".spec.replicas");
    assert_eq!(replicas, "3");
    assert_eq!(env.get_field(pool_crd, path), "Helm");

    let uninstall = ["helm", "uninstall", "naru", "--namespace", NAMESPACE];
    env.run_client(&uninstall, "").unwrap();
    assert_eq!(env.get_field("daemonset naru-agent", ".kind"), "");
    let pool = "ipaddresspool nginx-ip-range";
    assert!(env.get_field(pool, ".spec.addresses").contains("56.11"));

    // A reinstall adopts the CRDs again, and uses a user-created key unchanged.
    env.apply(
        "{apiVersion: v1, kind: Secret, metadata: {name: naru-gossip, namespace: naru-system}, \
         data: {key: bWluZQ==}}",
    );
    env.run_helm(&["install", "naru"], "").unwrap();
    assert_eq!(env.get_field(pool_crd, path), "Helm");
    assert_eq!(env.gossip_key(), "bWluZQ==");
    env.run_client(&uninstall, "").unwrap();
    assert_eq!(env.gossip_key(), "bWluZQ==");

    // The API server lists a CRD's objects before it deletes the CRD. That fails while the kind's watch
    // cache starts, and the retry can get lost. Listing the objects first starts the cache.
    let names = "jsonpath={.items[*].metadata.name}";
    let kinds = env.run_client(&["kubectl", "get", "crds", "-o", names], "");
    let kinds = kinds.unwrap().replace(' ', ",");
    env.run_client(&["kubectl", "get", "-A", &kinds], "")
        .unwrap();

    // CRDs that were installed by something else are left untouched.
    env.run_client(&["kubectl", "delete", "-f", &deploy_path("crds.yaml")], "")
        .unwrap();
    let all_crds = fs::read_to_string(deploy_path("crds.yaml")).unwrap();
    env.apply(all_crds.split("\n---\n").next().unwrap());
    env.run_helm(&["install", "naru"], "").unwrap();
    assert_eq!(env.get_field(pool_crd, path), "");
    let status_crd = "crd servicel2statuses.metallb.io";
    assert_eq!(env.get_field(status_crd, path), "Helm");
    env.run_helm(&["upgrade", "naru"], "").unwrap();
    assert_eq!(env.get_field(pool_crd, ".kind"), "CustomResourceDefinition");
}

#[test]
fn helm_upgrade_keeps_the_gossip_key_that_a_released_chart_has_generated() {
    let env = DeployEnv::new();
    let (chart, root) = (env.lab.dir().join("released"), deploy_path(".."));
    let unpack = format!(
        "mkdir {0} && git -C {root} archive 925797c deploy | tar -x -C {0}",
        chart.display()
    );
    env.control_plane_netns().run_shell(&unpack).unwrap();
    let chart = chart.join("deploy/helm/naru").display().to_string();
    env.run_client(
        &[
            "helm",
            "install",
            "naru",
            &chart,
            "--namespace",
            NAMESPACE,
            "--create-namespace",
        ],
        "",
    )
    .unwrap();
    let key = env.gossip_key();
    // The 32-byte key is base64-encoded twice: once as a key file, and once as Secret data.
    assert_eq!(key.len(), 60, "{key}");
    for _ in 0..2 {
        env.run_helm(&["upgrade", "naru"], "").unwrap();
        assert_eq!(env.gossip_key(), key);
    }
}

/// Returns a schemaless CustomResourceDefinition for a resource of the Prometheus operator.
fn prometheus_operator_crd((plural, kind): (&str, &str)) -> String {
    format!(
        "---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {{name: {plural}.monitoring.coreos.com}}
spec:
  group: monitoring.coreos.com
  names: {{kind: {kind}, plural: {plural}}}
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      schema: {{openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}}}
"
    )
}
