# The replicas elect a leader: one is active, and the others are on standby.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: naru-controller
  namespace: {{ .Release.Namespace }}
  labels:
    app: naru-controller
    {{- include "naru.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app: naru-controller}
  template:
    metadata:
      labels: {app: naru-controller}
    spec:
      serviceAccountName: naru-controller
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      priorityClassName: system-cluster-critical
      {{- with .Values.controller.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.controller.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: naru-controller}
      containers:
        - name: controller
          image: {{ include "naru.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args:
            - controller
            - --identity=$(POD_NAME)
            - --lease-namespace={{ .Release.Namespace }}
            {{- if ne (toString .Values.crds) "false" }}
            - --install-crds
            {{- end }}
            {{- with .Values.addresses }}
            - {{ printf "--addresses=%s" (join "," .) | quote }}
            {{- end }}
            {{- with include "naru.args" (list . .Values.controller.args) | trim }}
            {{- . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with .Values.metrics }}
            {{- if .enabled }}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - {name: metrics, containerPort: {{ .port }}}
            {{- end }}
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
