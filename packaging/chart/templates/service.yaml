{{- $isNodePort := eq .Values.service.type "NodePort" }}
apiVersion: v1
kind: Service
metadata:
  name: krake
  namespace: {{ .Release.Namespace }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {app: krake-node}
  # A node only becomes ready when it has a majority, and for that the others must reach it.
  publishNotReadyAddresses: true
  # Local keeps the addresses of clients. But a given address may be that of another machine.
  externalTrafficPolicy: {{ if and $isNodePort .Values.address }}Cluster{{ else }}Local{{ end }}
  ports:
    {{- range $name, $port := include "krake.ports" . | fromYaml }}
    {{- range has $name (list "peers" "dns") | ternary (list "TCP" "UDP") (list "TCP") }}
    - name: {{ $name }}-{{ lower . }}
      protocol: {{ . }}
      port: {{ int $port }}
      {{- if $isNodePort }}
      nodePort: {{ int $port }}
      {{- end }}
    {{- end }}
    {{- end }}
