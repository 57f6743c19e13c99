# Permissions of `naru agent --kubernetes`: read the objects that it serves, and report its announcements.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: naru-agent
rules:
  - apiGroups: [""]
    resources: [services, nodes, namespaces]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [metallb.io]
    resources:
      - ipaddresspools
      - l2advertisements
      - bgppeers
      - bgpadvertisements
      - communities
      - bfdprofiles
    verbs: [list, watch]
  # To tell the deletion of such an object from that of its definition.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - bfdprofiles.metallb.io
      - bgpadvertisements.metallb.io
      - bgppeers.metallb.io
      - communities.metallb.io
      - ipaddresspools.metallb.io
      - l2advertisements.metallb.io
    verbs: [get]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, tcproutes, udproutes, referencegrants]
    verbs: [list, watch]
  # The ConfigMap in metallb-system that configured MetalLB up to version 0.12.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [config]
    verbs: [list, watch]
  # For Events about the Services and Gateways whose addresses the agent announces.
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gateways]
    verbs: [get]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: naru-agent
  namespace: naru-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: naru-agent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: naru-agent
subjects:
  - kind: ServiceAccount
    name: naru-agent
    namespace: naru-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: naru-agent
  namespace: naru-system
rules:
  - apiGroups: [metallb.io]
    resources: [servicel2statuses, servicebgpstatuses]
    verbs: [list, create, patch, delete]
  - apiGroups: [metallb.io]
    resources: [servicel2statuses/status, servicebgpstatuses/status]
    verbs: [patch]
  # To generate the gossip key.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [naru-gossip]
    verbs: [get, update]
  # To distinguish an uninstall of Naru from a restart.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [naru-agent]
    verbs: [list, watch]
  # To tell why another node has no agent.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: naru-agent
  namespace: naru-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: naru-agent
subjects:
  - kind: ServiceAccount
    name: naru-agent
    namespace: naru-system
---
# To distinguish a slow restart of kube-proxy from its removal.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: naru-find-kube-proxy
  namespace: kube-system
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: naru-find-kube-proxy
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: naru-find-kube-proxy
subjects:
  - kind: ServiceAccount
    name: naru-agent
    namespace: naru-system
