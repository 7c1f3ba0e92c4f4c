# One Job of a sweep. README.md has the loop that replaces NUMBER, and creates a hundred of them.
---
apiVersion: batch/v1
kind: Job
metadata:
  name: sweep-NUMBER
spec:
  template:
    metadata:
      annotations:
        # A simulated pod runs this long. A real cluster ignores it.
        testnet.krake.dev/run-for: 20s
    spec:
      restartPolicy: Never
      containers:
        - name: sum
          image: busybox
          command: [sh, -c, "sleep 20; echo $((NUMBER * NUMBER))"]
          resources:
            requests: {cpu: "4", memory: 64Mi}
