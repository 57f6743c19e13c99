---
apiVersion: v1
kind: Service
metadata:
  name: sip
  annotations: {naru.dev/port-ranges: 10000-20000/udp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, clusterIP: 10.96.0.5, sessionAffinity: ClientIP, ports: [{name: sip, port: 5060, protocol: UDP}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: sip, labels: {kubernetes.io/service-name: sip}}
addressType: IPv4
ports: [{name: sip, port: 5060, protocol: UDP}]
endpoints: [{addresses: [10.244.1.2], nodeName: nuc01}, {addresses: [10.244.2.2], nodeName: nuc02}]
---
# An external IP takes no port from another Service's range.
apiVersion: v1
kind: Service
metadata: {name: intruder}
spec: {externalIPs: [192.168.56.11], ports: [{name: a, port: 15000, protocol: UDP}, {name: b, port: 15000}]}
---
apiVersion: v1
kind: Service
metadata:
  name: direct
  annotations: {naru.dev/mode: direct, naru.dev/port-ranges: "*/tcp"}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.12, ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: direct, labels: {kubernetes.io/service-name: direct}}
addressType: IPv4
ports: [{port: 80}]
endpoints: [{addresses: [192.168.56.21]}]
---
apiVersion: v1
kind: Service
metadata:
  name: dnat
  annotations: {naru.dev/mode: dnat}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.13, ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: dnat, labels: {kubernetes.io/service-name: dnat}}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [10.50.0.2]}, {addresses: [10.244.2.2], nodeName: nuc02}]
