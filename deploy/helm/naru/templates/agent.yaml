apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: naru-agent
  namespace: {{ .Release.Namespace }}
  labels:
    app: naru-agent
    {{- include "naru.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {app: naru-agent}
  # An agent that fails just after its start stops the rollout too.
  minReadySeconds: 3
  updateStrategy:
    # The kernel program keeps forwarding while an agent is replaced.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {app: naru-agent}
      annotations: {kubectl.kubernetes.io/default-container: agent}
    spec:
      serviceAccountName: naru-agent
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      hostNetwork: true
      priorityClassName: system-node-critical
      {{- with .Values.agent.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.agent.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      terminationGracePeriodSeconds: 15
      {{- if .Values.prepareNode }}
      initContainers:
        - name: prepare-node
          image: {{ include "naru.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args: [prepare-node, /host/proc/1/ns/mnt]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            appArmorProfile: {type: Unconfined}
            seLinuxOptions: {type: spc_t, level: s0}
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, SYS_ADMIN, SYS_CHROOT, SYS_PTRACE]
          volumeMounts:
            - {name: proc, mountPath: /host/proc, readOnly: true}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "naru.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args:
            - agent
            - --kubernetes
            - --node-name=$(NODE_NAME)
            - --gossip-key=/etc/naru/gossip/key
            {{- if not .Values.gossip.existingSecret }}
            - --gossip-secret={{ .Release.Namespace }}/naru-gossip
            {{- end }}
            - --cgroup=/host/cgroup
            - --replace-kube-proxy={{ .Values.replaceKubeProxy | default false }}
            - --daemonset={{ .Release.Namespace }}/naru-agent
            {{- if .Values.routedClusterIPs }}
            - --routed-cluster-ips
            {{- end }}
            {{- if ne (.Values.defaultMode | default "nat") "nat" }}
            - --default-mode={{ .Values.defaultMode }}
            {{- end }}
            {{- if eq (.Values.defaultSnatSource | default "node") "vip" }}
            - --default-snat-source=vip
            {{- end }}
            {{- range .Values.interfaces }}
            - {{ printf "--interface=%s" . | quote }}
            {{- end }}
            {{- with include "naru.args" (list . .Values.agent.args) | trim }}
            {{- . | nindent 12 }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- with .Values.apiServer }}
            {{- if .host }}
            - {name: KUBERNETES_SERVICE_HOST, value: {{ .host | quote }}}
            - {name: KUBERNETES_SERVICE_PORT, value: {{ .port | quote }}}
            {{- end }}
            {{- end }}
            {{- with .Values.metrics }}
            {{- if .enabled }}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - {name: metrics, containerPort: {{ .port }}}
            {{- end }}
            {{- end }}
          # A rollout goes on once the agent has applied the configuration. Nothing makes the pod unready
          # later, and the kubelet never restarts an agent that waits for the API server.
          startupProbe:
            exec:
              command: [/naru, status, --ready{{ range regexFindAll "--(run|state)-dir[= ][^ ]+" (join " " .Values.agent.args) -1 }}, {{ replace " " "=" . | quote }}{{ end }}]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1000000
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # The container runtimes' default AppArmor profile and the default SELinux container
            # type both deny writes below /sys/fs/bpf.
            appArmorProfile: {type: Unconfined}
            seLinuxOptions: {type: spc_t, level: s0}
            capabilities:
              drop: [ALL]
              add: [BPF, PERFMON, NET_ADMIN, NET_RAW]
          resources: {{- toYaml .Values.agent.resources | nindent 12 }}
          volumeMounts:
            - {name: bpf, mountPath: /sys/fs/bpf}
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true}
            - {name: netfilter, mountPath: /host/proc/sys/net/netfilter}
            - {name: run, mountPath: /run/naru}
            - {name: state, mountPath: /var/lib/naru}
            - {name: gossip, mountPath: /etc/naru/gossip, readOnly: true}
      volumes:
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # The agent raises conntrack's limits, as kube-proxy does.
        - name: netfilter
          hostPath: {path: /proc/sys/net/netfilter, type: Directory}
        - name: run
          hostPath: {path: /run/naru, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: /var/lib/naru, type: DirectoryOrCreate}
        - name: gossip
          secret: {secretName: {{ include "naru.secret" . }}, defaultMode: 0400}
        {{- if .Values.prepareNode }}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        {{- end }}
