{{/* What follows the name of a database's Service. */}}
{{- define "stack.domain" -}}
{{ .Values.databases.namespace | default .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* A Service of a database. */}}
{{- define "stack.service" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
  annotations: {{ toJson .root.Values.service.annotations }}
spec:
  {{- if hasSuffix "-hl" .name }}
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  selector: {app: {{ trimSuffix "-hl" .name }}}
  ports: [{name: tcp, port: {{ .port }}}]
{{- end }}
