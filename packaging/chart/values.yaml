# The keys of [site] in the node's configuration.
site:
  # Permanent, and unique in the federation.
  name: ""
  # operator: example.org
  # location: {place: Oslo, country: "NO", grid_zone: NO1}
  # If all users trust each other: their pods reach other namespaces and the site's network.
  # open: true

# Set one of these three. They only matter until the site is a member.
# Create a new federation:
init: false
# Join one, with the output of `krakectl token create`:
invitation: ""
# The same, from the key `invitation` of this Secret:
invitationSecret: ""

# The host name or IPv4 address at which other sites and users reach the ports. Default: the
# address of the pod's machine.
address: ""
service:
  # NodePort, or LoadBalancer, which needs `address`.
  type: NodePort
  # For load balancers that take only one protocol: tcp leaves UDP out, and separate puts it into a
  # second Service, which must get the same address.
  protocols: mixed
  # The fields of a Service with these names.
  loadBalancerClass: ""
  loadBalancerIP: ""
  annotations: {}
# Each port has the same number in the pod, in the Service and outside.
ports:
  api: 30443
  peers: 30444
  gateway: 30445
  # Only with gateway.zone:
  http: 30480
  tls: 30481
  dns: 30453

node:
  # false stops the node, for commands such as `krake-node rejoin` in the gateway's container.
  enabled: true
  resources:
    requests: {cpu: 100m, memory: 256Mi}
gateway:
  enabled: true
  # With a DNS zone, the gateway takes public traffic.
  zone: ""
  resources:
    requests: {cpu: 50m, memory: 64Mi}
guard:
  # Without a guard, the site takes no exclusive applications. It then copies volumes only with
  # backend.mover_image.
  enabled: true

# The keys of [[backends]] for this cluster, such as pod_rights, reachable_networks or namespaces.
backend: {}
  # Namespaces get their real names, such as shop instead of krake-shop. Many charts need that.
  # real_names: true
  # reserved_names: [monitoring, dev]
# All other sections of the node's configuration, such as metrics: {carbon: 28, price: 0.09}.
config: {}
# A Secret whose keys appear as files in /etc/krake-secrets, such as tokens of metric sources.
filesSecret: ""
# More rules for the node's ClusterRole, for the kinds of your operators.
extraRules: []

# Objects for the Prometheus Operator and for Grafana.
monitoring:
  # A Secret with the keys `token` and `ca.crt`. With it, a PodMonitor scrapes the node.
  scrapeSecret: ""
  # A PrometheusRule with the alerts.
  rules: false
  # A ConfigMap with the dashboard, for Grafana's sidecar.
  dashboard: false
  # Labels of these objects, such as release: kube-prometheus-stack.
  labels: {}

# Whether the node's pod names 65532 as its user and groups: true, false or auto. With auto,
# OpenShift assigns them, unless the pod already runs as that user.
fixedUser: auto
persistence:
  size: 4Gi
  # Default: the cluster's default class.
  storageClass: ""
image:
  repository: localhost/krake-node
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# For the pod of the node and the gateway.
podAnnotations:
  # An eviction closes the gateway, and can stop exclusive applications.
  cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
  karpenter.sh/do-not-disrupt: "true"
nodeSelector: {}
tolerations: []
