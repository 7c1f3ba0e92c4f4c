# The test's clients connect to the first replica from outside the cluster.
apiVersion: v1
kind: Service
metadata: {name: clients}
spec:
  type: NodePort
  selector: {statefulset.kubernetes.io/pod-name: pg-0}
  ports: [{port: 5432, nodePort: 30432}]
