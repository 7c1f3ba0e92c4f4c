# A web server for `krake-testnet up --kube containers`, whose clusters have this image. Its page
# names the machine and the pod.
#
#   krakectl apply --name web -f examples/busybox-web.yaml --wait
#   krake-testnet exec -- curl 10.77.0.2:30080
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: localhost/busybox:1
        command: [sh, -c, 'mkdir -p /www; echo "$NODE $HOSTNAME" >/www/index.html; echo "started at $NODE"; trap "echo stopping; exit" TERM; httpd -f -v -p 8080 -h /www & wait']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        ports: [{containerPort: 8080, name: http}]
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
        resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 32Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
