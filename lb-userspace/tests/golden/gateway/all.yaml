# The tests in crates/lb-source/src/gateway edit this file's text.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: naru}
spec: {controllerName: naru.dev/naru}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: edge
  annotations:
    naru.dev/mode: nat
    service.beta.kubernetes.io/load-balancer-source-ranges: 192.168.0.0/16
spec:
  gatewayClassName: naru
  addresses: []
  listeners:
    - {name: tcp, protocol: TCP, port: 53, allowedRoutes: {kinds: []}}
    - name: udp
      protocol: UDP
      port: 53
      allowedRoutes:
        namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: test}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: both}
spec:
  gatewayClassName: naru
  addresses: [{type: IPAddress}, {type: IPAddress}]
  listeners: [{name: unused, protocol: TCP, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: split, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  parentRefs: [{name: edge, sectionName: tcp}]
  rules:
    - backendRefs:
        - {name: web, port: 80, weight: 3}
        - {name: canary, namespace: test, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: standby, creationTimestamp: "2026-02-01T00:00:00Z"}
spec:
  parentRefs: [{name: edge}, {name: edge, port: 53}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: dns, namespace: test}
spec:
  parentRefs: [{name: edge, namespace: default}]
  rules: [{backendRefs: [{name: canary, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: routes, namespace: test}
spec:
  from: [{group: gateway.networking.k8s.io, kind: TCPRoute, namespace: default}]
  to: [{group: "", kind: Service, name: canary}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.2, ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [10.244.1.2]}, {addresses: [10.244.1.3]}]
---
apiVersion: v1
kind: Service
metadata: {name: canary, namespace: test}
spec: {clusterIP: 10.96.0.3, ports: [{name: a, port: 80}, {name: b, port: 80, protocol: UDP}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: canary, namespace: test, labels: {kubernetes.io/service-name: canary}}
addressType: IPv4
ports: [{name: a, port: 3000}, {name: b, port: 5353, protocol: UDP}]
endpoints: [{addresses: [10.244.2.2]}]
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan}
spec: {addresses: [192.168.56.11-192.168.56.13, "fd00:56::11/128"]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan}
