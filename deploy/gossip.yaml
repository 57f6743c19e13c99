# The shared key that authenticates gossip between nodes. The first agent writes it into the field `key`.
# Applying this file again keeps the key.
apiVersion: v1
kind: Secret
metadata:
  name: naru-gossip
  namespace: naru-system
type: Opaque
