# Naru's read permissions in the cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: naru
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: naru
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: naru
subjects:
  - apiGroup: rbac.authorization.k8s.io
    kind: User
    name: naru
