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
data:
  key: {{ dig "data" "key" (randBytes 32 | b64enc) $there }}
{{- end }}
{{- end }}
