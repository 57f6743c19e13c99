apiVersion: v2
name: naru
description: A load balancer in the kernel of the nodes, with addresses for Services of type LoadBalancer.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
