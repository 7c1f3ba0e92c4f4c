{{- $resources := "{requests: {cpu: 10m, memory: 16Mi}}" }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: front}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: front}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: front}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: front}
subjects: [{kind: ServiceAccount, name: front, namespace: {{ .Release.Namespace }} }]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: front
  namespace: {{ .Release.Namespace | quote }}
data:
  GREETING: {{ .Values.greeting }}
  {{- if .Values.debug }}
  DEBUG: "true"
  {{- end }}
---
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {password: only-for-tests}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: front}
spec:
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec:
      serviceAccountName: front
      terminationGracePeriodSeconds: 1
      containers:
      - name: front
        image: {{ .Values.image }}
        command: [httpd, -f, -p, "8080"]
        {{- if .Values.debug }}
        env: [{name: DEBUG, value: "true"}]
        {{- end }}
        resources: {{ $resources }}
---
apiVersion: v1
kind: Service
metadata: {name: front}
spec:
  type: NodePort
  selector: {app: front}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: db
        image: {{ .Values.image }}
        command: [sh, -c, 'echo started >> /data/log; exec httpd -f -p 8080 -h /data']
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        resources: {{ $resources }}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
{{- range $name, $events := dict "seed" "post-install" "migrate" "post-install,pre-upgrade" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations: {helm.sh/hook: {{ $events | quote }} }
spec:
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      restartPolicy: Never
      containers:
      - {name: job, image: {{ $.Values.image }}, command: ["true"], resources: {{ $resources }} }
{{- end }}
