# SCTP from a port to the same port; a node port that would be another one is left out.
apiVersion: v1
kind: Service
metadata: {name: diameter}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.11
  clusterIP: 10.96.0.38
  ports: [{port: 3868, protocol: SCTP, nodePort: 30868}]
---
apiVersion: v1
kind: Endpoints
metadata: {name: diameter}
subsets:
  - addresses: [{ip: 10.244.1.2, nodeName: nuc01}, {ip: 10.244.2.2, nodeName: nuc02}]
    ports: [{port: 3868, protocol: SCTP}]
