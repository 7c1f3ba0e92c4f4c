# The guard stops applications with `failover.mode: exclusive` when their site's node is silent, so
# that another site can start them. Each cluster needs one. The pods that copy volumes use its
# image: see docs/operate/transfers.md.
#
# Its image is target/dist/krake-image-*.tar of packaging/build.sh. Load that into the cluster, or
# push it to your registry and name it below. The Helm chart has the guard already.
# Or run it on another machine than the node's: krake-node guard --kubeconfig FILE
apiVersion: v1
kind: Namespace
metadata:
  name: krake-guard
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: krake-guard
  namespace: krake-guard
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: krake-guard
rules:
  # To see the applications and their leases.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
  # To show that the guard works. Without that, the site takes no such application.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [krake-guard]
    verbs: [patch]
  # The permission to create cannot be limited to a name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  # To stop them.
  - apiGroups: [""]
    resources: [replicationcontrollers]
    verbs: [get, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, delete]
  - apiGroups: [apps]
    resources: [deployments, replicasets, statefulsets]
    verbs: [get, patch]
  - apiGroups: [apps]
    resources: [daemonsets]
    verbs: [get, delete]
  - apiGroups: [batch]
    resources: [cronjobs, jobs]
    verbs: [get, list, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: krake-guard
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: krake-guard
subjects:
  - kind: ServiceAccount
    name: krake-guard
    namespace: krake-guard
---
# In a full cluster, other pods are preempted for the guard.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: krake-guard
value: 1000000000
description: The guard of Krake's exclusive applications.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: krake-guard
  namespace: krake-guard
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: krake-guard}
  template:
    metadata:
      labels: {app: krake-guard}
    spec:
      serviceAccountName: krake-guard
      priorityClassName: krake-guard
      # It moves to another machine soon after its own has died.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
      containers:
        - name: guard
          image: localhost/krake-node:0.8.0
          command: [krake-node, guard, --listen=0.0.0.0:8080]
          readinessProbe:
            httpGet: {path: /readyz, port: 8080}
            periodSeconds: 2
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          securityContext:
            # The user is that of the image. OpenShift assigns another one, and refuses a fixed id.
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
