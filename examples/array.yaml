# One Job with 60 indexes. No site has the capacity for its 40 pods, so it runs at several.
apiVersion: batch/v1
kind: Job
metadata:
  name: array
spec:
  completionMode: Indexed
  completions: 60
  parallelism: 40
  # An index that fails twice does not stop the others.
  backoffLimitPerIndex: 1
  template:
    metadata:
      annotations:
        # A simulated pod runs this long. A real cluster ignores it.
        testnet.krake.dev/run-for: 20s
    spec:
      restartPolicy: Never
      containers:
        - name: square
          image: busybox
          command: [sh, -c, "sleep 20; echo $((JOB_COMPLETION_INDEX * JOB_COMPLETION_INDEX))"]
          resources:
            requests: {cpu: "6", memory: 64Mi}
