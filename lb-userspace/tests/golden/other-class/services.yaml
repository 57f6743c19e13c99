# Source ranges restrict the address that another load balancer has assigned, but no external IP.
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  loadBalancerClass: example.org/other
  loadBalancerSourceRanges: [203.0.113.0/24]
  externalIPs: [198.51.100.1]
  ports: [{port: 80}]
status:
  loadBalancer:
    ingress: [{ip: 192.0.2.77}]
