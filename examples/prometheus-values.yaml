# Values for the chart prometheus-community/prometheus, in a release with the name `prometheus`.
# It discovers and scrapes only its own namespace, because pods get no cluster-wide permissions.
rbac: {create: false}
prometheus-node-exporter: {enabled: false}
kube-state-metrics:
  rbac: {useClusterRole: false}
  releaseNamespace: true
  collectors: [cronjobs, daemonsets, deployments, jobs, persistentvolumeclaims, pods, statefulsets]
server:
  alertmanagers:
    - static_configs: [{targets: ["prometheus-alertmanager:9093"]}]
scrapeConfigs:
  kubernetes-api-servers: {enabled: false}
  kubernetes-nodes: {enabled: false}
  kubernetes-nodes-cadvisor: {enabled: false}
  kubernetes-service-endpoints: &slices
    kubernetes_sd_configs: [{role: endpointslice, namespaces: {own_namespace: true}}]
  kubernetes-service-endpoints-slow: *slices
  kubernetes-services: &services
    kubernetes_sd_configs: [{role: service, namespaces: {own_namespace: true}}]
  prometheus-pushgateway: *services
  kubernetes-pods: &pods
    kubernetes_sd_configs: [{role: pod, namespaces: {own_namespace: true}}]
  kubernetes-pods-slow: *pods
extraManifests:
  - |
    apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: {name: prometheus-server}
    rules:
      - {apiGroups: [""], resources: [pods, services], verbs: [get, list, watch]}
      - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
  - |
    apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: prometheus-server}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: prometheus-server}
    subjects: [{kind: ServiceAccount, name: prometheus-server}]
