apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec: {addresses: [192.168.56.11/32]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
---
apiVersion: v1
kind: Service
metadata:
  name: a
  annotations: {metallb.io/allow-shared-ip: media, naru.dev/port-ranges: 10000-20000/udp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: b-overlaps
  annotations: {metallb.io/allow-shared-ip: media, naru.dev/port-ranges: 20000-30000/udp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 81}]}
---
apiVersion: v1
kind: Service
metadata:
  name: c-inside
  annotations: {metallb.io/allow-shared-ip: media, naru.dev/port-ranges: 20001-30000/udp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 12000, protocol: UDP}]}
---
# An external IP takes no port from another Service's range.
apiVersion: v1
kind: Service
metadata: {name: intruder}
spec: {externalIPs: [192.168.56.11], ports: [{name: a, port: 15000, protocol: UDP}, {name: b, port: 15000}]}
