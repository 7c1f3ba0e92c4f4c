# Two applications: a web front for Kubernetes, and a virtual machine as its database. Each goes to
# the greenest site that can run it, and the front reaches the machine as db:5432.
#
#   krake-testnet up --mixed
#   krakectl apply -f examples/machine.yaml --wait
apiVersion: krake.dev/v1
kind: Application
metadata: {name: db, namespace: default}
spec:
  source:
    manifests:
      - apiVersion: krake.dev/v1
        kind: VirtualMachine
        metadata: {name: db}
        spec:
          cpu: 1
          memory: 2Gi
          disk: 20Gi
          image: debian-12
          ports: [{name: postgres, port: 5432}]
          userData: |
            #cloud-config
            packages: [postgresql]
            runcmd:
              - sudo -u postgres psql -c "create user front password 'change-me'"
              - sudo -u postgres psql -c "alter system set listen_addresses = '*'"
              - echo 'host all front all scram-sha-256' >>/etc/postgresql/15/main/pg_hba.conf
              - systemctl restart postgresql
  placement:
    weights: {carbon: 1}
---
apiVersion: krake.dev/v1
kind: Application
metadata: {name: front, namespace: default}
spec:
  source:
    manifests:
      - apiVersion: v1
        kind: Service
        metadata: {name: front}
        spec:
          selector: {app: front}
          ports: [{port: 80, targetPort: 8080}]
      - apiVersion: apps/v1
        kind: Deployment
        metadata: {name: front}
        spec:
          selector:
            matchLabels: {app: front}
          template:
            metadata:
              labels: {app: front}
            spec:
              containers:
                - name: adminer
                  image: adminer:5
                  env: [{name: ADMINER_DEFAULT_SERVER, value: "db:5432"}]
                  ports: [{containerPort: 8080}]
                  resources:
                    requests: {cpu: 100m, memory: 128Mi}
  placement:
    weights: {carbon: 1}
