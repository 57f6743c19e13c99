{{- /* `helm test` gives a pod a LoadBalancer Service, through whose address the pod connects to itself. */ -}}
{{- define "naru.testMetadata" -}}
name: naru-test
namespace: {{ .Release.Namespace }}
annotations:
  helm.sh/hook: test
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "naru.testMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "naru.testMetadata" . | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [services], resourceNames: [naru-test], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "naru.testMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: naru-test}
subjects:
  - {kind: ServiceAccount, name: naru-test, namespace: {{ .Release.Namespace }}}
---
apiVersion: v1
kind: Service
metadata: {{- include "naru.testMetadata" . | nindent 2 }}
spec:
  type: LoadBalancer
  {{- with .Values.loadBalancerClass }}
  loadBalancerClass: {{ . | quote }}
  {{- end }}
  selector: {app: naru-test}
  ports: [{port: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {{- include "naru.testMetadata" . | nindent 2 }}
    # Helm waits for the pod to end, so the other objects must exist by then.
    helm.sh/hook-weight: "1"
  labels: {app: naru-test}
spec:
  serviceAccountName: naru-test
  restartPolicy: Never
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.controller.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.controller.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: test
      image: {{ include "naru.image" . | quote }}
      {{- with .Values.image.pullPolicy }}
      imagePullPolicy: {{ . }}
      {{- end }}
      args: [test-connection, naru-test, "8080"]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
