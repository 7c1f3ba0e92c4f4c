# A broken version of several-sites.yaml: its pods never become ready. One site gets it, and is
# rolled back after 15 s. The other two never see it.
#
#   krakectl apply -f examples/several-sites-broken.yaml --wait
apiVersion: krake.dev/v1
kind: Application
metadata:
  name: news
  namespace: default
spec:
  source:
    manifests:
      - apiVersion: v1
        kind: ConfigMap
        metadata: {name: news}
        data: {language: en}
      - apiVersion: v1
        kind: Service
        metadata: {name: news}
        spec:
          selector: {app: news}
          ports: [{port: 80, targetPort: 8080}]
      - apiVersion: apps/v1
        kind: Deployment
        metadata: {name: news}
        spec:
          replicas: 6
          selector:
            matchLabels: {app: news}
          template:
            metadata:
              labels: {app: news}
              # This lets the simulated pods of a testnet crash.
              annotations: {testnet.krake.dev/fail: CrashLoopBackOff}
            spec:
              containers:
                - name: news
                  image: ghcr.io/nginxinc/nginx-unprivileged:stable
                  envFrom: [{configMapRef: {name: news}}]
                  readinessProbe: {httpGet: {path: /, port: 8080}}
                  resources:
                    requests: {cpu: 100m, memory: 64Mi}
  # This needs gateways. Leave it out in a federation that has none.
  expose: [{service: news, port: 80}]
  placement:
    sites: 3
    spread: {country: 2}
    replicas: divide
  overrides:
    - where: ["country = FR"]
      patch: {kind: ConfigMap, data: {language: fr}}
  rollout: {readyFor: 10s}
  migration: {readyTimeout: 15s}
