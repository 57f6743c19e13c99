# Deleting a namespace deletes its objects. This policy keeps `kubectl delete -k deploy` from deleting
# the address pools in naru-system that way. The command deletes the policy after the namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: naru-keep-pools
spec:
  failurePolicy: Fail
  paramKind: {apiVersion: metallb.io/v1beta1, kind: IPAddressPool}
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [namespaces]
        resourceNames: [naru-system]
  validations:
    # Evaluated once for each pool in the namespace.
    - expression: "false"
      reason: Forbidden
      message: >-
        the namespace naru-system is kept because it holds address pools. This is expected when you
        remove Naru. Once Naru is removed, deleting the namespace again also deletes the pools
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: naru-keep-pools
spec:
  policyName: naru-keep-pools
  validationActions: [Deny]
  paramRef:
    namespace: naru-system
    selector: {}
    parameterNotFoundAction: Allow
