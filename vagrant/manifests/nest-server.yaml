# Made by `cargo xtask docs` out of tests/lab/src/topology.rs: change it there.
apiVersion: v1
kind: Service
metadata:
  name: nest-server
  namespace: default
  annotations:
    naru.dev/health-check: "http:/ interval=2s timeout=1s rise=1 fall=2"
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.11
  selector:
    app: nest-server
  ports:
    - protocol: TCP
      port: 80
      targetPort: 3000
