# The image, which you build (docs/kubernetes.md). The default name cannot be pulled: import the image on
# each node, or name your own registry. The tag defaults to the chart's appVersion.
image:
  repository: naru.invalid/naru
  tag: ""
  # Kubernetes' own choice unless said: Always, IfNotPresent or Never.
  pullPolicy: ""
imagePullSecrets: []

# Whether Naru also serves cluster IPs and node ports: true, false, or auto, which does so on nodes
# where neither kube-proxy nor another replacement runs.
replaceKubeProxy: auto

# The API server's own address. Needed only for a first start without kube-proxy, if the API server
# has an unusual port (docs/kube-proxy.md).
apiServer:
  host: ""
  port: 6443

# The interfaces to attach to, such as [eth0, flannel.1]. By default the agent finds them.
interfaces: []

# Of Services of type LoadBalancer those of this class alone, such as naru.dev/naru. For running
# beside another load balancer.
loadBalancerClass: ""

# By this key nodes trust each other.
gossip:
  # A Secret with a field `key`. Without one the chart makes naru-gossip, once: upgrades keep it.
  # Name one where the chart is rendered away from the cluster (helm template, Argo CD), since the
  # chart cannot see the last key there.
  existingSecret: ""

# The CustomResourceDefinitions of pools and advertisements. `auto`: those that nobody else has
# installed, such as MetalLB; all, where the chart is rendered away from the cluster. true: all of
# them, false: none. They and the pools stay when the chart is uninstalled.
crds: auto

metrics:
  # Whether agents and controllers serve metrics for Prometheus.
  enabled: false
  # Where they listen, each in its pod; $(POD_IP) is the node's address for an agent. Where pods
  # have IPv6 addresses alone: "[$(POD_IP)]". Whoever reaches it may read.
  address: $(POD_IP)
  port: 7948
  # For the Prometheus operator: what to scrape, and the alerts of deploy/prometheus/rules.yaml.
  podMonitor: false
  prometheusRule: false
  # The dashboard deploy/grafana/naru.json as a ConfigMap, for Grafana's sidecar.
  dashboard: false
  # Labels of these three, by which the operator and the sidecar choose.
  labels: {}

agent:
  # Further flags of `naru agent`.
  args: []
  # The tables in the kernel count, too: some 130 MiB, and 8 more for each CPU.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
  nodeSelector: {}
  # Every node, also one that nothing else may run on.
  tolerations:
    - operator: Exists

controller:
  # Of several one works, and the others wait for its end.
  replicas: 2
  # Further flags of `naru controller`.
  args: []
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  tolerations: []
