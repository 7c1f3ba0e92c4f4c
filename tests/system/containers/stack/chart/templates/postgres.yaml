{{- if .Values.databases.enabled }}
{{- range list "db" "db-hl" }}
{{- include "stack.service" (dict "root" $ "name" . "port" 5432) }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  namespace: {{ .Release.Namespace }}
spec:
  serviceName: db-hl
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      initContainers:
        - name: volume-permissions
          image: localhost/postgres:1
          command: [chown, "999:999", /data]
          volumeMounts: [{name: data, mountPath: /data}]
      containers:
        - name: postgres
          image: localhost/postgres:1
          securityContext: {runAsUser: 999, runAsGroup: 999}
          command:
            - sh
            - -ec
            - |
              if [ ! -s "$PGDATA/PG_VERSION" ]; then
                initdb --no-sync --locale=C --auth-local=trust --auth-host=md5 --pwfile=/auth/password
                echo 'host all all all md5' >>"$PGDATA/pg_hba.conf"
              fi
              exec postgres -c listen_addresses='*' -c jit=off -c shared_buffers=16MB
          env: [{name: PGDATA, value: /data/pg}]
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}, {name: auth, mountPath: /auth}]
      volumes: [{name: auth, secret: {secretName: auth}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  namespace: {{ .Release.Namespace }}
  annotations: {helm.sh/hook: post-install, helm.sh/hook-delete-policy: hook-succeeded}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: migrate
          image: localhost/clients:1
          command: [psql, -U, postgres, -c, create table if not exists visits (at timestamptz)]
          env:
            - {name: PGHOST, value: db-0.db-hl.{{ include "stack.domain" . }}}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: auth, key: password}}}
{{- end }}
