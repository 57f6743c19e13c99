//! Installs cluster add-ons: CoreDNS, metrics-server and an address pool for LoadBalancer Services.

use std::net::Ipv4Addr;

use super::KubeCluster;
use crate::error::Result;

/// The cluster IP of the DNS Service.
pub(super) const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The `kubectl` timeout for an add-on to become available.
const ROLLOUT_TIMEOUT: &str = "100s";

/// The manifests for CoreDNS as kubeadm installs it, but resolving only names inside the cluster.
const COREDNS_MANIFESTS: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: coredns, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: system:coredns}
rules:
- apiGroups: ['']
  resources: [services, pods, namespaces]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: system:coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: system:coredns}
subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, namespace: kube-system}
data:
  Corefile: |
    .:53 {
        errors
        health {
            lameduck 2s
        }
        ready
        kubernetes cluster.local in-addr.arpa ip6.arpa {
            pods insecure
        }
        cache 5
        reload
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: coredns, namespace: kube-system, labels: {k8s-app: kube-dns}}
spec:
  replicas: 2
  selector: {matchLabels: {k8s-app: kube-dns}}
  template:
    metadata: {labels: {k8s-app: kube-dns}}
    spec:
      serviceAccountName: coredns
      dnsPolicy: Default
      containers:
      - name: coredns
        image: registry.k8s.io/coredns/coredns
        args: [-conf, /etc/coredns/Corefile]
        ports:
        - {containerPort: 53, name: dns, protocol: UDP}
        - {containerPort: 53, name: dns-tcp, protocol: TCP}
        readinessProbe: {httpGet: {path: /ready, port: 8181}}
        volumeMounts: [{name: config, mountPath: /etc/coredns, readOnly: true}]
      volumes: [{name: config, configMap: {name: coredns}}]
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system, labels: {k8s-app: kube-dns}}
spec:
  selector: {k8s-app: kube-dns}
  clusterIP: DNS_ADDRESS
  ports:
  - {name: dns, port: 53, protocol: UDP}
  - {name: dns-tcp, port: 53, protocol: TCP}
";

/// The upstream manifests for metrics-server, with a shorter scrape interval.
const METRICS_SERVER_MANIFESTS: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: metrics-server, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: system:metrics-server}
rules:
- apiGroups: ['']
  resources: [nodes/metrics]
  verbs: [get]
- apiGroups: ['']
  resources: [pods, nodes]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: system:metrics-server}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: system:metrics-server}
subjects: [{kind: ServiceAccount, name: metrics-server, namespace: kube-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: metrics-server:system:auth-delegator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: system:auth-delegator}
subjects: [{kind: ServiceAccount, name: metrics-server, namespace: kube-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: metrics-server-auth-reader, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: extension-apiserver-authentication-reader}
subjects: [{kind: ServiceAccount, name: metrics-server, namespace: kube-system}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: metrics-server, namespace: kube-system, labels: {k8s-app: metrics-server}}
spec:
  selector: {matchLabels: {k8s-app: metrics-server}}
  template:
    metadata: {labels: {k8s-app: metrics-server}}
    spec:
      serviceAccountName: metrics-server
      containers:
      - name: metrics-server
        image: registry.k8s.io/metrics-server/metrics-server:v0.9.2
        args:
        - --cert-dir=/tmp
        - --secure-port=10250
        - --kubelet-preferred-address-types=InternalIP
        - --kubelet-insecure-tls
        - --metric-resolution=10s
        - --kubelet-request-timeout=5s
        ports: [{name: https, containerPort: 10250}]
        readinessProbe: {httpGet: {path: /readyz, port: https, scheme: HTTPS}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: metrics-server, namespace: kube-system}
spec:
  selector: {k8s-app: metrics-server}
  ports: [{port: 443, targetPort: https}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  service: {name: metrics-server, namespace: kube-system}
  insecureSkipTLSVerify: true
  groupPriorityMinimum: 100
  versionPriority: 100
";

/// The manifests for an address pool, and an L2Advertisement that lets every node announce its
/// addresses.
const POOL_MANIFESTS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: naru-system}
spec: {addresses: [RANGES]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: naru-system}
";

impl KubeCluster {
    /// Creates an IPAddressPool with the LAN addresses from `first` to `last`, in each IP family of
    /// the cluster.
    pub fn add_pool(&self, [first, last]: [Ipv4Addr; 2]) -> Result<()> {
        let families = self.lab.topology().ip_families;
        let bounds = families
            .map_address(first)
            .into_iter()
            .zip(families.map_address(last));
        let ranges: Vec<_> = bounds
            .map(|(first, last)| format!("{first}-{last}"))
            .collect();
        self.apply_yaml(&POOL_MANIFESTS.replace("RANGES", &ranges.join(", ")))
            .map(drop)
    }

    /// Installs CoreDNS and waits for its rollout to finish.
    pub fn install_coredns(&self) -> Result<()> {
        let address = self.lab.topology().ip_families.primary_address(DNS_ADDRESS);
        self.apply_yaml(&COREDNS_MANIFESTS.replace("DNS_ADDRESS", &address.to_string()))?;
        let rollout = "rollout status deployment coredns -n kube-system";
        self.kubectl(&format!("{rollout} --timeout={ROLLOUT_TIMEOUT}"))
            .map(drop)
    }

    /// Installs metrics-server, which autoscalers and `kubectl top` need, and waits until its API
    /// is available.
    pub fn install_metrics_server(&self) -> Result<()> {
        self.apply_yaml(METRICS_SERVER_MANIFESTS)?;
        let wait = "wait apiservice v1beta1.metrics.k8s.io --for=condition=Available";
        self.kubectl(&format!("{wait} --timeout={ROLLOUT_TIMEOUT}"))
            .map(drop)
    }
}
