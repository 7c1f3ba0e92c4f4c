{{- if .Values.databases.enabled }}
{{- range $name := list "redis" "replica" }}
{{- include "stack.service" (dict "root" $ "name" (print $name "-hl") "port" 6379) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
spec:
  serviceName: {{ $name }}-hl
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata: {labels: {app: {{ $name }}}}
    spec:
      containers:
        - name: redis
          image: localhost/redis:1
          command: [redis-server, --protected-mode, "no", --dir, /tmp, --repl-diskless-sync, "no"]
          {{- if eq $name "replica" }}
          args: [--replicaof, redis-0.redis-hl.{{ include "stack.domain" $ }}, "6379"]
          {{- end }}
          readinessProbe:
            exec:
              command: [sh, -c, "redis-cli info replication | grep -E 'role:master|link_status:up'"]
            periodSeconds: 3
            timeoutSeconds: 20
{{- end }}
{{- end }}
