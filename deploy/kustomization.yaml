# The whole installation: kubectl apply -k deploy. The same objects are in single/naru.yaml, and in
# the chart helm/naru.
#
# crds.yaml is left out on purpose. The controller installs the definitions that are missing, so
# MetalLB's stay as they are, and `kubectl delete -k deploy` keeps the pools.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - gossip.yaml
  - agent-rbac.yaml
  - agent.yaml
  - controller-rbac.yaml
  - controller.yaml
  - keep-pools.yaml
images:
  # Set newName to the image in your registry. None can exist under .invalid (RFC 6761), so with this
  # name nodes run only the image that you import.
  - name: naru.invalid/naru
    newName: naru.invalid/naru
    newTag: 0.6.0
