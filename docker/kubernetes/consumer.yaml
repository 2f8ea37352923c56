apiVersion: apps/v1
kind: Deployment
metadata:
  name: mtaq-consumer
spec:
  replicas: 2
  # A script that crashes at startup must not replace the working one.
  minReadySeconds: 15
  selector:
    matchLabels:
      app.kubernetes.io/component: consumer
  template:
    metadata:
      labels:
        app.kubernetes.io/component: consumer
    spec:
      containers:
        - name: mtaq
          image: mtaq
          command: [python, /etc/mtaq/consumer.py]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          # The script has no port, so this looks for an established TCP connection, which is the one to RabbitMQ.
          readinessProbe:
            exec:
              command: [grep, -qs, " 01 ", /proc/net/tcp, /proc/net/tcp6]
            timeoutSeconds: 5
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mtaq-consumer
spec:
  maxUnavailable: 1
  # Otherwise an outage of RabbitMQ would block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/component: consumer
