# Permissions of `naru controller`: read the inputs of address allocation, and write the results.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: naru-controller
  namespace: naru-system
---
# The controller's notes: the last value of --addresses, and the pools, in case their definition is deleted.
# Applying this file again keeps them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: naru-controller
  namespace: naru-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: naru-controller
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
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, tcproutes, udproutes, referencegrants]
    verbs: [list, watch]
  # The ConfigMap in metallb-system that configured MetalLB up to version 0.12.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [config]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [metallb.io]
    resources: [ipaddresspools/status]
    verbs: [patch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses/status, gateways/status, tcproutes/status, udproutes/status]
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  # For --install-crds, and to tell the deletion of an object from that of its definition.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - bfdprofiles.metallb.io
      - bgpadvertisements.metallb.io
      - bgppeers.metallb.io
      - communities.metallb.io
      - ipaddresspools.metallb.io
      - l2advertisements.metallb.io
      - servicebgpstatuses.metallb.io
      - servicel2statuses.metallb.io
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: naru-controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: naru-controller
subjects:
  - kind: ServiceAccount
    name: naru-controller
    namespace: naru-system
---
# For leader election among the controllers, and the objects in their namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: naru-controller
  namespace: naru-system
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [naru-controller]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [naru-controller]
    verbs: [get, patch]
  # To read the agents' reports of addresses that other machines use.
  - apiGroups: [metallb.io]
    resources: [servicel2statuses]
    verbs: [list]
  # For --addresses.
  - apiGroups: [metallb.io]
    resources: [ipaddresspools, l2advertisements]
    resourceNames: [naru]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: naru-controller
  namespace: naru-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: naru-controller
subjects:
  - kind: ServiceAccount
    name: naru-controller
    namespace: naru-system
