# An application of the federation: plain Kubernetes manifests, and rules for where they may run.
#   krakectl plan  -f app.yaml          where would it run, and why?
#   krakectl apply -f app.yaml --wait   run it
#   krakectl why NAME                   why does it run there?
apiVersion: krake.dev/v1
kind: Application
metadata:
  name: NAME
  labels: {app: NAME}
spec:
  source:
    # The application itself: any namespaced Kubernetes objects. Leave out metadata.namespace, which
    # each site sets itself.
    manifests:
      - apiVersion: apps/v1
        kind: Deployment
        metadata: {name: NAME}
        spec:
          replicas: REPLICAS
          selector:
            matchLabels: {app: NAME}
          template:
            metadata:
              labels: {app: NAME}
            spec:
              containers:
                - name: NAME
                  image: IMAGE
                  ports: [{containerPort: 8080}]
                  # Sites are chosen by their free resources: say what the pods need.
                  resources:
                    requests: {cpu: 100m, memory: 64Mi}
      - apiVersion: v1
        kind: Service
        metadata: {name: NAME}
        spec:
          selector: {app: NAME}
          ports: [{port: 80, targetPort: 8080}]

  placement:
    # Constraints on labels and metrics of a site. All of them must hold.
    # require:
    #   - country in (DE, SE, FR)
    #   - carbon <= 400              # g CO2e per kWh
    # How many sites run it, and among how many countries. A new revision reaches them one by one.
    # sites: 3
    # spread: {country: 2}
    # Where it runs if it can, in order of preference: names of sites, or constraints on labels. It
    # returns when home can take it again.
    # home: [dresden, "operator = elbe-cloud"]
    # Where its users are: countries, coordinates or sites. `latency` is then the time from there.
    # near: [PT, "48.1,11.6", site/paris]
    # How sites are compared: weights of metrics. `krakectl get metrics` lists them. `load` is the
    # load that the site would have with this application.
    weights: WEIGHTS
    # How much better another site must be before the application moves there (0 to 1). Without
    # it, a move must gain the minimum that the federation sets for each metric.
    # stickiness: 0.1

  # In a federation with gateways, this gives its Service a public name.
  # expose: [{service: NAME, port: 80}]

  # How the application moves to a better site: surge starts the new copy first. An application with
  # volumes (volumeClaimTemplates or a PersistentVolumeClaim) stays with its data. With `data: copy`
  # it moves with its volumes when it has to. With `enabled: true` it restarts with empty ones.
  migration: {strategy: surge}

  # After how long its site counts as lost. The application then restarts at another site. One with
  # volumes waits for its site, unless you set `mode: prompt`: it then restarts with empty volumes.
  # With `mode: exclusive` it never runs at two sites, not even for a moment: leave `strategy` out.
  failover: {detectAfter: 15s}
