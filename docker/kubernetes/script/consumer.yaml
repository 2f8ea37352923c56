apiVersion: apps/v1
kind: Deployment
metadata:
  name: mtaq-consumer
spec:
  template:
    spec:
      containers:
        - name: mtaq
          # A call that takes longer than --timeout seconds is retried.
          command: [mtaq, script, /etc/mtaq/consumer.py, --timeout, "120"]
