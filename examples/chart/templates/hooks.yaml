apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-migrate
  annotations:
    helm.sh/hook: post-install,pre-upgrade
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: migrate
        image: {{ .Values.image }}
        command: [echo, migrated to revision {{ .Release.Revision }}]
        resources: {requests: {cpu: 10m, memory: 16Mi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  containers:
  - name: test
    image: {{ .Values.image }}
    command: [sh, -c, 'until timeout 5 wget -qO- {{ .Release.Name }}; do sleep 1; done']
    resources: {requests: {cpu: 10m, memory: 16Mi}}
