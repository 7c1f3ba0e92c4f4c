{{- if .Values.front.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: front
  namespace: {{ .Release.Namespace }}
data:
  visit: |
    #!/bin/sh
    exec 2>&1
    echo
    psql -qU postgres -h db.{{ include "stack.domain" . }} -c 'insert into visits values (now())' &&
      redis-cli -e -h redis-0.redis-hl.{{ include "stack.domain" . }} incr visits &&
      echo "stored by $NODE"
---
apiVersion: v1
kind: Service
metadata:
  name: front
  namespace: {{ .Release.Namespace }}
spec:
  selector: {app: front}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: front
  namespace: {{ .Release.Namespace }}
spec:
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec:
      containers:
        - name: front
          image: localhost/clients:1
          command: [sh, -c, "trap exit TERM; httpd -f -p 8080 -h /www & wait"]
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: auth, key: password}}}
          # As in most charts, the probe does not ask the databases.
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
          volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}]
      volumes: [{name: scripts, configMap: {name: front, defaultMode: 0755}}]
{{- end }}
