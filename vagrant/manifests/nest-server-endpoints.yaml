# Made by `cargo xtask docs` out of tests/lab/src/topology.rs: change it there.
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: nest-server-1
  namespace: default
  labels:
    kubernetes.io/service-name: nest-server
addressType: IPv4
ports:
  - name: ""
    protocol: TCP
    port: 3000
endpoints:
  - addresses:
      - 192.168.56.101
    conditions:
      ready: true
      serving: true
      terminating: false
    nodeName: nuc01
    targetRef:
      kind: Pod
      name: nest-server-nuc01
      namespace: default
  - addresses:
      - 192.168.56.102
    conditions:
      ready: true
      serving: true
      terminating: false
    nodeName: nuc02
    targetRef:
      kind: Pod
      name: nest-server-nuc02
      namespace: default
  - addresses:
      - 192.168.56.103
    conditions:
      ready: true
      serving: true
      terminating: false
    nodeName: nuc03
    targetRef:
      kind: Pod
      name: nest-server-nuc03
      namespace: default
