apiVersion: apps/v1
kind: Deployment
metadata:
  name: mtaq-console
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/component: console
  template:
    metadata:
      labels:
        app.kubernetes.io/component: console
    spec:
      containers:
        - name: mtaq
          image: mtaq
          args: [console]
          ports:
            - {name: http, containerPort: 8485}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 5
          # Not /ready, which describes the relay: the console must stay reachable during an outage.
          readinessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 5
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mtaq-console
spec:
  maxUnavailable: 1
  # Otherwise an outage of RabbitMQ would block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/component: console
---
apiVersion: v1
kind: Service
metadata:
  name: mtaq-console
spec:
  # A login session is valid only on the pod that created it.
  sessionAffinity: ClientIP
  selector:
    app.kubernetes.io/component: console
  ports:
    - {name: http, port: 80, targetPort: http}
