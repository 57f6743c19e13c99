{{- if not .Values.gossip.existingSecret }}
{{- $there := lookup "v1" "Secret" .Release.Namespace "naru-gossip" }}
{{- /* An existing Secret that does not belong to this release is used unchanged. */}}
{{- if include "naru.mine" (list . $there) }}
apiVersion: v1
kind: Secret
metadata:
  name: naru-gossip
  namespace: {{ .Release.Namespace }}
  labels: {{- include "naru.labels" . | nindent 4 }}
{{- $key := dig "data" "key" "" $there }}
{{- /* The key of an earlier chart stays in the release, because Helm would otherwise delete it. */}}
{{- if and $key (not (dig "metadata" "annotations" "naru.dev/key-from" "" $there)) }}
data:
  key: {{ $key }}
{{- else }}
  annotations: {naru.dev/key-from: agents}
{{- end }}
{{- end }}
{{- end }}
