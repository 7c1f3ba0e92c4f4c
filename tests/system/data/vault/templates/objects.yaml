apiVersion: v1
kind: Secret
metadata: {name: vault}
data: {password: {{ .Values.password | b64enc }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: vault}
spec:
  serviceName: vault
  selector: {matchLabels: {app: vault}}
  template:
    metadata:
      labels: {app: vault}
      annotations: {checksum/secret: {{ .Values.password | sha256sum | quote }}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: vault
          image: localhost/busybox:1
          command: [sh, -c, 'echo "$NODE $PASSWORD" >>/data/log; sync; touch /tmp/ready; sleep 9999']
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: PASSWORD, valueFrom: {secretKeyRef: {name: vault, key: password}}}
          startupProbe: {exec: {command: [ls, /tmp/ready]}, periodSeconds: 1, failureThreshold: 100}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
