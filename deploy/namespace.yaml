# Where Naru's own objects are.
apiVersion: v1
kind: Namespace
metadata:
  name: naru-system
  labels:
    # The API server sets this label anyway. Written here, `kubectl delete -l` can select by it.
    kubernetes.io/metadata.name: naru-system
    # The agent is a part of the node: it loads BPF programs and uses its network.
    pod-security.kubernetes.io/enforce: privileged
