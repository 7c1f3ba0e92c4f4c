# With these stages, a pod that does not restart succeeds at once, unless it is named `endless`. A
# deleted pod takes two seconds to stop, so a site that does not wait for that is seen.
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: start}
spec:
  resourceRef: {apiGroup: v1, kind: Pod}
  selector:
    matchExpressions:
      - {key: .metadata.deletionTimestamp, operator: DoesNotExist}
      - {key: .status.phase, operator: In, values: [Pending]}
  next:
    statusTemplate: |
      {phase: Running, startTime: {{ Now | Quote }},
        conditions: [{type: Ready, status: "True", lastTransitionTime: {{ Now | Quote }} }]}
---
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: end}
spec:
  resourceRef: {apiGroup: v1, kind: Pod}
  selector:
    matchExpressions:
      - {key: .metadata.deletionTimestamp, operator: DoesNotExist}
      - {key: .status.phase, operator: In, values: [Running]}
      - {key: .spec.restartPolicy, operator: In, values: [Never]}
      - {key: .metadata.name, operator: NotIn, values: [endless]}
  next:
    statusTemplate: |
      {phase: Succeeded, conditions: [{type: Ready, status: "False"}]}
---
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: delete}
spec:
  resourceRef: {apiGroup: v1, kind: Pod}
  selector:
    matchExpressions:
      - {key: .metadata.deletionTimestamp, operator: Exists}
  delay: {durationMilliseconds: 2000}
  next: {delete: true}
