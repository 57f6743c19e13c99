# Node ports on each of the addresses of the node: of a NodePort, of a LoadBalancer, and
# of one that does without. The external IP of `given` loses against node port 30080.
apiVersion: v1
kind: Service
metadata: {name: plain}
spec:
  type: NodePort
  ports:
    - {name: http, port: 80, targetPort: 3000, nodePort: 30080}
    - {name: dns, port: 53, protocol: UDP, nodePort: 30053}
    - {name: forgotten, port: 81}
---
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.11
  ports: [{port: 80, targetPort: 3000, nodePort: 30081}]
---
apiVersion: v1
kind: Service
metadata: {name: without}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  loadBalancerIP: 192.168.56.12
  ports: [{port: 80, targetPort: 3000, nodePort: 30082}]
---
apiVersion: v1
kind: Service
metadata: {name: given}
spec:
  type: ClusterIP
  externalIPs: [192.168.56.10]
  ports: [{port: 30080, targetPort: 3000}]
---
apiVersion: v1
kind: Endpoints
metadata: {name: plain}
subsets:
  - addresses: [{ip: 10.244.1.2, nodeName: nuc01}]
    ports: [{name: http, port: 3000}, {name: dns, port: 53, protocol: UDP}]
---
apiVersion: v1
kind: Endpoints
metadata: {name: balanced}
subsets:
  - addresses: [{ip: 10.244.2.2, nodeName: nuc02}]
    ports: [{port: 3000}]
