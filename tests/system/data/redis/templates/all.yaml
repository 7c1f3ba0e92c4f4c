apiVersion: v1
kind: Service
metadata: {name: redis}
spec: {selector: {app: redis}, ports: [{name: redis, port: 6379}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis}
spec:
  serviceName: redis
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      securityContext: {fsGroup: 1001}
      containers:
      - name: redis
        image: localhost/redis:1
        securityContext: {runAsUser: 1001, runAsGroup: 1001, runAsNonRoot: true, readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
        env: [{name: SITE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        command: [redis-server, --protected-mode, "no", --dir, /data, --save, "", --appendonly, "yes", --appendfsync, always, --auto-aof-rewrite-min-size, 64kb, --syslog-ident, $(SITE)]
        livenessProbe: {tcpSocket: {port: 6379}, initialDelaySeconds: 20, periodSeconds: 5, failureThreshold: 5}
        readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /data{{ with .Values.subPath }}, subPath: {{ . }}{{ end }}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
