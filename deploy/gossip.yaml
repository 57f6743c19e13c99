# The key by which the nodes authenticate each other. The first agent writes it into the field `key`.
# Applying this file again keeps the key.
apiVersion: v1
kind: Secret
metadata:
  name: naru-gossip
  namespace: naru-system
type: Opaque
