{{- /* After an upgrade with --reuse-values, the values may lack this section. */}}
{{- $monitoring := .Values.monitoring | default dict }}
{{- $labels := $monitoring.labels | default dict }}
{{- with $monitoring.scrapeSecret }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: krake
  namespace: {{ $.Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {app: krake-node}
  podMetricsEndpoints:
    - port: api
      scheme: https
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      tlsConfig:
        # For this name, the node always shows a certificate of its own CA.
        serverName: api.krake.internal
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      # The label `namespace` of a metric is that of an application, not that of this pod.
      honorLabels: true
      relabelings:
        - {action: replace, targetLabel: job, replacement: krake}
        - {action: replace, targetLabel: instance, replacement: {{ quote $.Values.site.name }}}
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: krake
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "files/krake.rules.yml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: krake-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict) $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  krake.json: {{ .Files.Get "files/krake.dashboard.json" | toJson }}
{{- end }}
