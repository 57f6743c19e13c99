# The namespace of Naru's own objects.
apiVersion: v1
kind: Namespace
metadata:
  name: naru-system
  labels:
    # The API server sets this label anyway. It is listed so that `kubectl delete -l` can select by it.
    kubernetes.io/metadata.name: naru-system
    # The agent needs host privileges: it loads BPF programs and uses the host network.
    pod-security.kubernetes.io/enforce: privileged
