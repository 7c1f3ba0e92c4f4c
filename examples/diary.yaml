# An application with a volume, for `krake-testnet up --kube containers`. It notes each start in the
# volume, beside 32 MiB of other data, and logs all its notes.
#
#   krakectl apply -f examples/diary.yaml --wait
#   krakectl move diary --to paris --copy-data --wait
#   krakectl logs diary
apiVersion: krake.dev/v1
kind: Application
metadata: {name: diary, namespace: default}
spec:
  source:
    manifests:
      - apiVersion: v1
        kind: PersistentVolumeClaim
        metadata: {name: diary}
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
      - apiVersion: apps/v1
        kind: Deployment
        metadata: {name: diary}
        spec:
          strategy: {type: Recreate}
          selector: {matchLabels: {app: diary}}
          template:
            metadata: {labels: {app: diary}}
            spec:
              containers:
                - name: diary
                  image: localhost/busybox:1
                  command:
                    - sh
                    - -ec
                    - |
                      trap exit TERM
                      echo "$(date +%T) started at $NODE" >>/data/notes
                      cat /data/notes
                      [ -e /data/photos ] || dd if=/dev/urandom of=/data/photos bs=1M count=32 status=none
                      sleep inf & wait
                  env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
                  resources: {requests: {cpu: 10m, memory: 16Mi}}
                  volumeMounts: [{name: data, mountPath: /data}]
              volumes: [{name: data, persistentVolumeClaim: {claimName: diary}}]
