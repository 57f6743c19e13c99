# Two replicas with leader election: one is active, and the other is on standby.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: naru-controller
  namespace: naru-system
  labels: {app: naru-controller}
spec:
  replicas: 2
  selector:
    matchLabels: {app: naru-controller}
  template:
    metadata:
      labels: {app: naru-controller}
    spec:
      serviceAccountName: naru-controller
      priorityClassName: system-cluster-critical
      # A small cluster may have only control-plane nodes.
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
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
          image: naru.invalid/naru:0.6.0
          args:
            - controller
            - --identity=$(POD_NAME)
            - --lease-namespace=naru-system
            - --install-crds
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
