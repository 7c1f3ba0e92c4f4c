apiVersion: krake.dev/v1
kind: Application
metadata: {name: db, namespace: default}
spec:
  # A busy machine must not make a move go back.
  migration: {readyTimeout: 5m}
  source:
    manifests:
      - apiVersion: v1
        kind: Service
        metadata: {name: db}
        spec: {type: NodePort, selector: {app: db}, ports: [{port: 5432, nodePort: 30432}]}
      - apiVersion: apps/v1
        kind: StatefulSet
        metadata: {name: db}
        spec:
          serviceName: db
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
                        initdb --no-sync --locale=C --auth=trust --data-checksums
                        echo 'host all all all trust' >>"$PGDATA/pg_hba.conf"
                      fi
                      exec postgres -c listen_addresses='*' -c jit=off -c log_checkpoints=off
                  env: [{name: PGDATA, value: /data/pg}]
                  readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, timeoutSeconds: 10}
                  volumeMounts: [{name: data, mountPath: /data}]
          volumeClaimTemplates:
            - metadata: {name: data}
              spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
