{{- with .Values.metrics }}
{{- if .podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: naru
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "naru.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchExpressions:
      - {key: app, operator: In, values: [naru-agent, naru-controller]}
  podMetricsEndpoints:
    # Keep the metrics' own pod, node and service labels instead of the target's.
    - {port: metrics, honorLabels: true}
{{- end }}
{{- if .prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: naru
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "naru.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- $.Files.Get "files/rules.yaml" | nindent 2 }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: naru-dashboard
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "naru.labels" $ | nindent 4 }}
    grafana_dashboard: "1"
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  naru.json: {{- $.Files.Get "files/naru.json" | toYaml | nindent 4 }}
{{- end }}
{{- end }}
