# One agent on each node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: naru-agent
  namespace: naru-system
  labels: {app: naru-agent}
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
      hostNetwork: true
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      terminationGracePeriodSeconds: 15
      containers:
        - name: agent
          image: naru.invalid/naru:0.6.0
          args:
            - agent
            - --kubernetes
            - --node-name=$(NODE_NAME)
            - --gossip-key=/etc/naru/gossip/key
            - --gossip-secret=naru-system/naru-gossip
            - --cgroup=/host/cgroup
            - --replace-kube-proxy=auto
            - --daemonset=naru-system/naru-agent
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Leaves the packets of Services to kube-proxy, as MetalLB does (docs/metallb.md).
            # - {name: NARU_DEFAULT_MODE, value: announce}
            # Only for a first start without kube-proxy, if the API server has an unusual port
            # (docs/kube-proxy.md).
            # - {name: KUBERNETES_SERVICE_HOST, value: 192.168.56.101}
            # - {name: KUBERNETES_SERVICE_PORT, value: "443"}
          # A rollout goes on once the agent has applied the configuration. Nothing makes the pod unready
          # later, and the kubelet never restarts an agent that waits for the API server.
          startupProbe:
            exec:
              command: [/naru, status, --ready]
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
          resources:
            # The BPF maps are charged to the pod too (docs/limits.md).
            requests: {cpu: 50m, memory: 256Mi}
          volumeMounts:
            - {name: bpf, mountPath: /sys/fs/bpf}
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true}
            - {name: netfilter, mountPath: /host/proc/sys/net/netfilter}
            - {name: run, mountPath: /run/naru}
            - {name: state, mountPath: /var/lib/naru}
            - {name: gossip, mountPath: /etc/naru/gossip, readOnly: true}
      # This container does what needs CAP_SYS_ADMIN, so that the agent does not need it. It mounts a
      # BPF file system if there is none, as in kind and k3d. It also makes Naru's programs stop when
      # the node leaves the cluster (docs/hooks.md).
      initContainers:
        - name: prepare-node
          image: naru.invalid/naru:0.6.0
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
          secret: {secretName: naru-gossip, defaultMode: 0400}
        - name: proc
          hostPath: {path: /proc, type: Directory}
