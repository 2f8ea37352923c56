apiVersion: apps/v1
kind: Deployment
metadata:
  name: mtaq-receive
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/component: receive
  template:
    metadata:
      labels:
        app.kubernetes.io/component: receive
    spec:
      containers:
        - name: mtaq
          image: mtaq
          args: [receive]
          ports:
            - {name: smtp, containerPort: 2525}
            - {name: metrics, containerPort: 9100}
          # mtaq starts one worker for each 256 MB of the memory limit, up to the number of CPUs.
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 512Mi}
          # /ready fails while RabbitMQ is down, which a restart would not fix.
          startupProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # Keeps the port open until the Service has stopped sending connections to this pod.
            preStop:
              exec:
                command: [sleep, "10"]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mtaq-receive
spec:
  maxUnavailable: 1
  # Otherwise an outage of RabbitMQ would block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/component: receive
---
# A LoadBalancer or NodePort hides the client's IP, which makes an open relay. See docs/guide/kubernetes.md first.
apiVersion: v1
kind: Service
metadata:
  name: mtaq-smtp
spec:
  selector:
    app.kubernetes.io/component: receive
  ports:
    - {name: smtp, port: 25, targetPort: smtp}
