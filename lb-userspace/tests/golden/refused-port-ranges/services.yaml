---
apiVersion: v1
kind: Service
metadata:
  name: first
  annotations: {naru.dev/port-ranges: 100-200}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: second
  annotations: {naru.dev/port-ranges: 200-300}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 81}]}
---
apiVersion: v1
kind: Service
metadata:
  name: itself
  annotations: {naru.dev/port-ranges: "100-200,*"}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.20, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: reversed
  annotations: {naru.dev/port-ranges: 200-100}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.21, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: single
  annotations: {naru.dev/port-ranges: "100"}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.22, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: beyond
  annotations: {naru.dev/port-ranges: 100-70000}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.23, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: checked
  annotations: {naru.dev/port-ranges: 100-200, naru.dev/health-check: tcp}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.24, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: no-affinity
  annotations: {naru.dev/affinity-scope: service}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.25, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: scope
  annotations: {naru.dev/affinity-scope: all}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.26, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: direct
  annotations: {naru.dev/mode: direct}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.27, ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: direct, labels: {kubernetes.io/service-name: direct}}
addressType: IPv4
ports: [{port: 8080}]
endpoints: [{addresses: [192.168.56.21]}]
