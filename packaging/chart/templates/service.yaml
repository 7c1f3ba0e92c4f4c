{{- $service := .Values.service }}
{{- $isNodePort := eq $service.type "NodePort" }}
{{- /* The protocols of each Service, by its name. */}}
{{- $services := get (dict
  "mixed" (dict "krake" (list "TCP" "UDP"))
  "separate" (dict "krake" (list "TCP") "krake-udp" (list "UDP"))
  "tcp" (dict "krake" (list "TCP"))) ($service.protocols | default "mixed") }}
{{- range $serviceName, $protocols := $services }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $serviceName }}
  namespace: {{ $.Release.Namespace }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- range $key := list "loadBalancerClass" "loadBalancerIP" }}
  {{- with get $service $key }}
  {{ $key }}: {{ quote . }}
  {{- end }}
  {{- end }}
  selector: {app: krake-node}
  # A node only becomes ready when it has a quorum, and for that the others must reach it.
  publishNotReadyAddresses: true
  # Local keeps the addresses of clients. But a given address may be that of another machine.
  externalTrafficPolicy: {{ if and $isNodePort $.Values.address }}Cluster{{ else }}Local{{ end }}
  ports:
    {{- range $name, $port := include "krake.ports" $ | fromYaml }}
    {{- range $protocols }}
    {{- if or (eq . "TCP") (has $name (list "peers" "dns")) }}
    - name: {{ $name }}-{{ lower . }}
      protocol: {{ . }}
      port: {{ int $port }}
      {{- if $isNodePort }}
      nodePort: {{ int $port }}
      {{- end }}
    {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
