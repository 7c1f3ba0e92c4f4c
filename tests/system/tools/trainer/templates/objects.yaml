apiVersion: apps/v1
kind: StatefulSet
metadata: {name: server}
spec:
  serviceName: server
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      containers:
        - name: c
          image: {{ .Values.image }}
          command: [sh, -c, "trap exit TERM; echo started >>/data/log; sleep inf & wait"]
          resources: {requests: {cpu: {{ .Values.cpu }}}, limits: {nvidia.com/gpu: {{ .Values.gpus }}}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
{{- range until (int .Values.jobs) }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: train-{{ . }}}
spec:
  template:
    metadata: {annotations: {testnet.krake.dev/run-for: 3s}}
    spec:
      restartPolicy: Never
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      containers:
        - name: c
          image: {{ $.Values.image }}
          command: [sleep, "3"]
          resources: {limits: {nvidia.com/gpu: 1}}
{{- end }}
