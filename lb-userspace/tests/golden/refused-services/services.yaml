# One mistake a Service.
apiVersion: v1
kind: Service
metadata: {name: v6}
spec: {type: LoadBalancer, loadBalancerIP: "fe80::1", ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: loopback}
spec: {type: LoadBalancer, loadBalancerIP: 127.0.0.1, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: multicast}
spec: {type: ClusterIP, externalIPs: [224.0.0.5], ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: unspecified}
spec: {type: LoadBalancer, loadBalancerIP: 0.0.0.0, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: no-address}
spec: {type: LoadBalancer, loadBalancerIP: nuc01, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: sctp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.20, ports: [{port: 80, protocol: SCTP, targetPort: 3868}]}
---
apiVersion: v1
kind: Service
metadata: {name: port-zero}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.21, ports: [{port: 0}]}
---
apiVersion: v1
kind: Service
metadata: {name: port-large}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.22, ports: [{port: 65536}]}
---
apiVersion: v1
kind: Service
metadata: {name: unnamed-ports}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.23, ports: [{port: 80}, {port: 81}]}
---
apiVersion: v1
kind: Service
metadata: {name: no-ports}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.24}
---
apiVersion: v1
kind: Service
metadata: {name: no-spec}
---
apiVersion: v1
kind: Service
metadata: {name: odd-type}
spec: {type: Loadbalancer, loadBalancerIP: 192.168.56.25, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: two-wishes
  annotations: {metallb.universe.tf/loadBalancerIPs: 192.168.56.27}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.26, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: guarded}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.28
  loadBalancerSourceRanges: [10.0.0.0/8, 10.0.0.1]
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata:
  name: annotated
  annotations:
    naru.dev/algorithm: random
    naru.dev/maglev-slots: "1000"
    naru.dev/weights: "10.0.0.1"
    naru.dev/algorythm: maglev
    naru.dev/health-check: http:/up interval=soon
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.29, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: "a/b"}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.30, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: guarded-of-old
  annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: "10.0.0.0/8, office"}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.31, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.32
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 100000}}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: odd-policies}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.33
  sessionAffinity: Cookie
  externalTrafficPolicy: local
  internalTrafficPolicy: Node
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: odd-families}
spec:
  type: LoadBalancer
  loadBalancerIP: "fd00:56::34"
  ipFamilyPolicy: SingleStack
  ipFamilies: [IPv4, IPv4, ipv6]
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: two-families}
spec:
  type: LoadBalancer
  loadBalancerIP: "fd00:56::35"
  ipFamilyPolicy: SingleStack
  ipFamilies: [IPv4, IPv6]
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: node-port}
spec: {type: NodePort, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Service
metadata: {name: node-port-again}
spec: {type: NodePort, ports: [{port: 81, nodePort: 30080}]}
---
apiVersion: v1
kind: Service
metadata: {name: node-port-large}
spec: {type: NodePort, ports: [{port: 81, nodePort: 300800}]}
---
apiVersion: v1
kind: Service
metadata:
  name: checked-datagrams
  annotations: {naru.dev/health-check: tcp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.36, ports: [{port: 53, protocol: UDP}]}
---
apiVersion: v1
kind: Service
metadata: {name: sctp-on-node}
spec: {type: NodePort, ports: [{port: 3868, targetPort: 3868, nodePort: 30868, protocol: SCTP}]}
---
apiVersion: v1
kind: Service
metadata: {name: sctp-elsewhere}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.37, ports: [{port: 3868, targetPort: diameter, protocol: SCTP}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: sctp-elsewhere}
subsets: [{addresses: [{ip: 10.244.1.2}], ports: [{port: 3869, protocol: SCTP}]}]
