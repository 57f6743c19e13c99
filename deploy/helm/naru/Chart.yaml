apiVersion: v2
name: naru
description: An eBPF load balancer that allocates, announces and serves the addresses of Services of type LoadBalancer.
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
