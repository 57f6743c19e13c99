# The addresses for Services of type LoadBalancer: a range or a network, or a list of them, such as
# 192.168.56.11-192.168.56.13. The controller puts them into the IPAddressPool `naru`, and all nodes may
# announce them. An edit of the pool lasts until this value changes, and the pool stays if it is removed.
# If empty, create your own pools.
addresses: []

# The image (docs/install.md). A name under .invalid cannot be pulled: name your own registry, or import
# the image on each node. The tag defaults to the chart's appVersion.
image:
  repository: naru.invalid/naru
  tag: ""
  # Always, IfNotPresent or Never. If empty, Kubernetes' default applies.
  pullPolicy: ""
imagePullSecrets: []

# Whether Naru also serves cluster IPs and node ports: true, false, or auto, which does so on nodes
# where neither kube-proxy nor another replacement runs.
replaceKubeProxy: auto

# Whether Naru also serves cluster IPs for packets that a router sends to a node. Every host that can
# route packets to a node then reaches all Services (docs/kube-proxy.md).
routedClusterIPs: false

# The API server's own address. Needed only for a first start without kube-proxy, if the API server
# has an unusual port (docs/kube-proxy.md).
apiServer:
  host: ""
  port: 6443

# Whether an init container with CAP_SYS_ADMIN prepares each node. It mounts a BPF file system if there is
# none, as in kind and k3d, and makes Naru's programs stop after `kubeadm reset` or `k3s-uninstall.sh`.
prepareNode: true

# The interfaces to attach to, such as [eth0, flannel.1]. By default the agent finds them.
interfaces: []

# The defaults of LoadBalancer Services without the annotations naru.dev/mode and naru.dev/snat-source.
# With mode dsr, or with the source vip, connections survive the loss of a node (docs/forwarding.md).
# nat, dsr, or announce, which leaves the packets to kube-proxy as MetalLB does (docs/metallb.md).
defaultMode: nat
# node or vip.
defaultSnatSource: node

# Serve only LoadBalancer Services of this class, such as naru.dev/naru. Use this to run beside
# another load balancer.
loadBalancerClass: ""

# The shared key that authenticates gossip between nodes.
gossip:
  # The name of a Secret with a field `key`. If empty, the first agent generates the key into the
  # Secret naru-gossip, and upgrades keep it.
  existingSecret: ""

# Whether to install the CRDs of pools and advertisements: true, false or auto. `auto` skips CRDs
# that something else, such as MetalLB, has installed; without access to the cluster it renders all
# of them. The CRDs and the pools remain when the chart is uninstalled.
crds: auto

metrics:
  # Whether agents and controllers serve metrics for Prometheus.
  enabled: false
  # The listen address in each pod. For an agent, $(POD_IP) is the node's address. If pods have only
  # IPv6 addresses, use "[$(POD_IP)]". The endpoint has no authentication.
  address: $(POD_IP)
  port: 7948
  # For the Prometheus operator: a PodMonitor, and the alerts of deploy/prometheus/rules.yaml.
  podMonitor: false
  prometheusRule: false
  # The dashboard deploy/grafana/naru.json as a ConfigMap, for Grafana's sidecar.
  dashboard: false
  # Labels for these three objects, by which the operator and the sidecar select them.
  labels: {}

agent:
  # Additional flags for `naru agent`.
  args: []
  # The BPF maps are charged to the pod too (docs/limits.md).
  resources:
    requests: {cpu: 50m, memory: 256Mi}
  nodeSelector: {}
  # Run on every node, including tainted ones.
  tolerations:
    - operator: Exists

controller:
  # The replicas elect a leader: one is active, and the others are on standby.
  replicas: 2
  # Additional flags for `naru controller`.
  args: []
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  # A small cluster may have only control-plane nodes.
  tolerations:
    - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
