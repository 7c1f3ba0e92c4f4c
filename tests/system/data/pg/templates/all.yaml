{{- define "locked" }}{runAsUser: 999, runAsGroup: 999, runAsNonRoot: true, readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}{{ end }}
apiVersion: v1
kind: Secret
metadata: {name: pg}
stringData: {password: trial}
---
apiVersion: v1
kind: Service
metadata: {name: pg}
spec: {selector: {statefulset.kubernetes.io/pod-name: pg-0}, ports: [{name: sql, port: 5432}]}
---
apiVersion: v1
kind: Service
metadata: {name: pg-hl}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: pg}, ports: [{name: sql, port: 5432}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: pg}
spec: {podSelector: {matchLabels: {app: pg}}, policyTypes: [Ingress, Egress], egress: [{}], ingress: [{ports: [{port: 5432}]}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pg}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: pg}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pg}
spec:
  serviceName: pg-hl
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: pg}}
  template:
    metadata: {labels: {app: pg}, annotations: {note: {{ .Values.note | quote }}}}
    spec:
      securityContext: {fsGroup: 999, fsGroupChangePolicy: Always}
      containers:
      - name: postgres
        image: localhost/postgres:1
        securityContext: {{ template "locked" }}
        resources: {requests: {cpu: 20m, memory: 128Mi}}
        env:
        - {name: PGDATA, value: /data/pg}
        - {name: PGHOST, value: /tmp}
        - {name: SITE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: PW, valueFrom: {secretKeyRef: {name: pg, key: password}}}
        command: [sh, -ec]
        args:
        - |
          if [ ! -s $PGDATA/PG_VERSION ]; then
            echo $PW > /tmp/pw
            initdb --no-sync -k --locale=C -E UTF8 --auth-local=trust --auth-host=md5 --pwfile=/tmp/pw -X /wal/pg
            echo 'host all all all md5' >> $PGDATA/pg_hba.conf
          fi
          chmod 700 $PGDATA
          exec postgres -k /tmp -c listen_addresses='*' -c jit=off -c shared_buffers=32MB -c max_wal_size=256MB -c cluster_name=$SITE
        {{- if .Values.fastStop }}
        lifecycle: {preStop: {exec: {command: [pg_ctl, stop, -m, fast, -W]}}}
        {{- end }}
        livenessProbe: {exec: {command: [pg_isready]}, initialDelaySeconds: 30, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
        readinessProbe: {exec: {command: [pg_isready]}, initialDelaySeconds: 2, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 6}
        volumeMounts:
        - {name: data, mountPath: /data, subPath: postgres}
        - {name: wal, mountPath: /wal}
        - {name: tmp, mountPath: /tmp}
      volumes: [{name: tmp, emptyDir: {}}]
  volumeClaimTemplates:
  {{- range list "data" "wal" }}
  - metadata: {name: {{ . }}}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
  {{- end }}
{{- if .Values.hook }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate, annotations: {helm.sh/hook: pre-upgrade}}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: psql
        image: localhost/postgres:1
        securityContext: {{ template "locked" }}
        env: [{name: PGPASSWORD, value: trial}]
        command: [psql, -h, pg, -c, "create table if not exists hooks(note text, at timestamptz); insert into hooks values ('{{ .Values.note }}', now())"]
{{- end }}
