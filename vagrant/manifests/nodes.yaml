# Made by `cargo xtask docs` out of tests/lab/src/topology.rs: change it there.
apiVersion: v1
kind: Node
metadata:
  name: nuc01
  labels: {kubernetes.io/hostname: nuc01}
status:
  addresses:
    - type: InternalIP
      address: 192.168.56.101
    - type: Hostname
      address: nuc01
---
apiVersion: v1
kind: Node
metadata:
  name: nuc02
  labels: {kubernetes.io/hostname: nuc02}
status:
  addresses:
    - type: InternalIP
      address: 192.168.56.102
    - type: Hostname
      address: nuc02
---
apiVersion: v1
kind: Node
metadata:
  name: nuc03
  labels: {kubernetes.io/hostname: nuc03}
status:
  addresses:
    - type: InternalIP
      address: 192.168.56.103
    - type: Hostname
      address: nuc03
