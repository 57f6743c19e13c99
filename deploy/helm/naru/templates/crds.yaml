{{- /* Not in crds/, which Helm installs once and never upgrades. */ -}}
{{- $crds := .Values.crds | toString }}
{{- if ne $crds "false" }}
{{- range regexSplit "(?m)^---$" (.Files.Get "files/crds.yaml") -1 }}
{{- $crd := fromYaml . }}
{{- $there := lookup $crd.apiVersion $crd.kind "" $crd.metadata.name }}
{{- /* MetalLB's manifest replaces a CRD of this chart, and leaves Helm's annotations on it. */}}
{{- $replaced := dig "metadata" "annotations" "controller-gen.kubebuilder.io/version" "" $there }}
{{- if or (eq $crds "true") (and (include "naru.mine" (list $ $there)) (not $replaced)) }}
{{- $_ := set $crd.metadata "labels" (include "naru.labels" $ | fromYaml) }}
{{- /* Keep the CRDs on uninstall, because deleting them would delete the pools. */}}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
