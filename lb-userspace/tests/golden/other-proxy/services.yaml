# The label leaves a Service to another proxy, whatever its value.
apiVersion: v1
kind: Service
metadata:
  name: theirs
  labels: {service.kubernetes.io/service-proxy-name: ""}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.12
  clusterIP: 10.96.0.81
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: ours}
spec:
  clusterIP: 10.96.0.80
  ports: [{port: 80}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: ours-1
  labels: {kubernetes.io/service-name: ours}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [10.244.1.2], nodeName: nuc01}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: ours-2
  labels: {kubernetes.io/service-name: ours, service.kubernetes.io/service-proxy-name: other}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [10.244.1.3], nodeName: nuc01}]
