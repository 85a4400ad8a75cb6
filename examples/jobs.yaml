# An indexed Job of three tasks, two at a time, each with its index in its environment. And a CronJob that runs every
# night at 03:00.
apiVersion: batch/v1
kind: Job
metadata:
  name: pieces
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 2
  backoffLimit: 2
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: work
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sh", "-c", "echo piece $JOB_COMPLETION_INDEX is done"]
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: work
              image: busybox
              imagePullPolicy: IfNotPresent
              command: ["date"]
