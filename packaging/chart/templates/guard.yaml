{{- /* The guard as operators install it by hand, but in the namespace of the release. */}}
{{- if .Values.guard.enabled }}
{{- range .Files.Get "files/guard.yaml" | splitList "\n---\n" }}
{{- $object := fromYaml . }}
{{- range prepend ($object.subjects | default list) $object.metadata }}
{{- if .namespace }}
{{- $_ := set . "namespace" $.Release.Namespace }}
{{- end }}
{{- end }}
{{- if eq $object.kind "Deployment" }}
{{- $pod := $object.spec.template.spec }}
{{- with $.Values.imagePullSecrets }}
{{- $_ := set $pod "imagePullSecrets" . }}
{{- end }}
{{- $_ := set (first $pod.containers) "image" (include "krake.image" $) }}
{{- $_ := set (first $pod.containers) "imagePullPolicy" $.Values.image.pullPolicy }}
{{- end }}
{{- if ne $object.kind "Namespace" }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
{{- end }}
