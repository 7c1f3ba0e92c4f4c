{{- $old := dig "data" "password" "" (lookup "v1" "Secret" .Release.Namespace "vault") | b64dec }}
{{- $password := .Values.password | default $old | default (randAlphaNum 24) }}
apiVersion: v1
kind: Secret
metadata: {name: vault, labels: {revision: "{{ .Release.Revision }}"}}
data: {password: {{ $password | b64enc }}}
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
      annotations: {checksum/secret: {{ $password | sha256sum | quote }}}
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
