# A small web shop: a Deployment with two replicas, a Service and a ConfigMap. It prefers sites with
# low carbon emissions, then low prices and low latency.
#
#   krakectl apply -f examples/shop.yaml --wait
apiVersion: krake.dev/v1
kind: Application
metadata:
  name: shop
  namespace: default
  labels: {app: shop}
spec:
  source:
    manifests:
      - apiVersion: v1
        kind: ConfigMap
        metadata: {name: shop-settings}
        data:
          currency: EUR
          greeting: Welcome
      - apiVersion: v1
        kind: Service
        metadata: {name: shop}
        spec:
          selector: {app: shop}
          ports: [{port: 80, targetPort: 8080}]
      - apiVersion: apps/v1
        kind: Deployment
        metadata: {name: shop}
        spec:
          replicas: 2
          selector:
            matchLabels: {app: shop}
          template:
            metadata:
              labels: {app: shop}
            spec:
              containers:
                - name: shop
                  image: ghcr.io/nginxinc/nginx-unprivileged:stable
                  envFrom: [{configMapRef: {name: shop-settings}}]
                  ports: [{containerPort: 8080}]
                  resources:
                    requests: {cpu: 250m, memory: 128Mi}
  # In a federation with gateways, this publishes the Service as shop.default.ZONE:
  # expose: [{service: shop, port: 80}]
  placement:
    weights: {carbon: 0.6, price: 0.3, latency: 0.1}
