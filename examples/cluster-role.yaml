# The permissions that krake-node needs in its site's cluster, in all namespaces. Bind them to the
# user of the kubeconfig:
#   kubectl create clusterrolebinding krake --clusterrole krake --user NAME
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: krake
rules:
  # To see free resources, and the volume snapshots that must not be deleted with a namespace.
  - apiGroups: [""]
    resources: [nodes, resourcequotas, limitranges]
    verbs: [get, list, watch]
  # To see which machines reach a volume that an application has. Without this right, an application
  # may be sent back to a site whose free machines are in another zone than its data.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
  # To see whether claims would get volumes and devices. Without these permissions, an application
  # that names a missing class waits here until its `readyTimeout`, and only then tries the next
  # site.
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [list]
  - apiGroups: [resource.k8s.io]
    resources: [deviceclasses]
    verbs: [list]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [list]
  # To set a kept volume aside. Without this right, an application that returns to this site with
  # empty volumes waits until its user has deleted the kept ones.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [list]
  # Events are the only place that says why the pods of a Job, a StatefulSet or a DaemonSet are
  # refused. Without this right such an application waits without a reason, and is not tried at
  # another site.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # The site has one namespace for each namespace of the federation. On OpenShift you can leave
  # this rule out, and the node requests projects: see docs/backends/openshift.md.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch, create, patch, delete]
  # Rancher requires this right to set the pod security of namespaces.
  - apiGroups: [management.cattle.io]
    resources: [projects]
    verbs: [updatepsa]
  # The kinds that applications contain. Add those of your operators. Kubernetes only lets a user
  # create roles whose permissions the user has.
  - apiGroups: [""]
    resources: [configmaps, persistentvolumeclaims, pods, secrets, serviceaccounts, services]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [apps, autoscaling, batch, networking.k8s.io, policy]
    resources: ["*"]
    verbs: [get, list, watch, create, patch, delete]
  # OpenShift's Routes. Without `routes/custom-host`, a Route cannot name its host.
  - apiGroups: [route.openshift.io]
    resources: [routes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [route.openshift.io]
    resources: [routes/custom-host]
    verbs: [create]
  # Virtual machines with KubeVirt, and the images from which CDI fills their disks.
  - apiGroups: [kubevirt.io]
    resources: [virtualmachines]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [cdi.kubevirt.io]
    resources: [volumeimportsources]
    verbs: [get, list, watch, create, patch, delete]
  # For a site with a gateway: these lead the Services of applications at other sites to it.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, create, patch, delete]
  # The leases of applications with `failover.mode: exclusive`, which the guard watches.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, patch, delete]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles, rolebindings]
    verbs: [get, list, watch, create, patch, delete]
  # The node only passes on the permissions from here on. The Roles of ordinary charts have them,
  # for leader election, discovery and pods that start other pods. `pod_rights` in the node's
  # configuration limits what pods get. Never add `escalate` or `bind`: with these, a Role could
  # have any right.
  - apiGroups: [""]
    resources:
      [configmaps, endpoints, events, persistentvolumeclaims, pods, secrets, serviceaccounts,
       services]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - apiGroups: [apps, autoscaling, batch, networking.k8s.io, policy]
    resources: ["*"]
    verbs: [update, deletecollection]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [get, list, watch, create, update, patch]
  - apiGroups: [""]
    resources: [pods/status, replicationcontrollers, services/status]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [watch]
  # Many charts still name the group that Deployments and Ingresses once had.
  - apiGroups: [extensions]
    resources: [daemonsets, deployments, ingresses, replicasets]
    verbs: [get, list, watch]
  # The node uses the last permissions itself, but only at some sites, so `setup` does not require
  # them. With `snapshot_class`, standbys are refreshed from snapshots. Without these permissions,
  # each refresh pauses the pods.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [create, delete]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [list]
  # To keep operators from starting pods in a suspended namespace.
  - apiGroups: [""]
    resources: [resourcequotas]
    verbs: [create, patch, delete]
  # An idle namespace is removed only if the node can list all kinds, and finds nothing of yours.
  - apiGroups: ["", certificates.k8s.io, resource.k8s.io, scheduling.k8s.io, storage.k8s.io]
    resources:
      [csistoragecapacities, podcertificaterequests, podgroups, podtemplates, resourceclaims,
       resourceclaimtemplates, workloads]
    verbs: [list]
  # To leave out priority classes above the default. Without this permission, the node asks for the
  # value of each class with the dry run of a pod.
  - apiGroups: [scheduling.k8s.io]
    resources: [priorityclasses]
    verbs: [list]
  # For the Jobs of operators, at a site that has them. A RayCluster says whose its pods are.
  - apiGroups: [jobset.x-k8s.io, kubeflow.org, ray.io]
    resources: [jobsets, pytorchjobs, rayjobs]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [ray.io]
    resources: [rayclusters]
    verbs: [get]
  # Without this right, OpenShift refuses EndpointSlices that lead to a gateway's pod or to a cluster IP.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices/restricted]
    verbs: [create]
---
# With these, users read the logs of their pods, open shells and forward ports through any node.
# Leave the second rule out if you allow no shells. The node itself needs only `get` and `create`.
# It passes the other verbs on to Roles such as that of Jenkins. Without `pods/portforward`, the
# site copies no volumes: see docs/operate/transfers.md.
#   kubectl create clusterrolebinding krake-pods --clusterrole krake-pods --user NAME
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: krake-pods
rules:
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods/attach, pods/exec, pods/portforward]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  # For `kubectl debug`.
  - apiGroups: [""]
    resources: [pods/ephemeralcontainers]
    verbs: [patch]
