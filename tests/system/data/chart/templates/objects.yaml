{{- define "writer" }}
      containers:
        - name: writer
          image: localhost/busybox:1
          command:
            - sh
            - -c
            - |
              exec >>/data/log
              trap 'echo "stopped at $NODE"; exit' TERM
              echo "started at $NODE"
              touch /tmp/ready
              while true; do echo "$HOSTNAME $RANDOM"; sleep 0.2; done
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          startupProbe: {exec: {command: [ls, /tmp/ready]}, periodSeconds: 1, failureThreshold: 100}
          volumeMounts: [{name: data, mountPath: /data}]
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: files}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: files}}
  template:
    metadata: {labels: {app: files}}
    spec:
      {{- template "writer" }}
      volumes: [{name: data, persistentVolumeClaim: {claimName: files}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  replicas: 2
  serviceName: store
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store}}
    spec:
      {{- template "writer" }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
