# mtaq on Kubernetes, with your own RabbitMQ, PostgreSQL and S3 store. See docs/guide/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mtaq

images:
  - name: mtaq
    newName: registry.example.com/mtaq
    # Use a new tag for each build, so that the pods restart with it.
    newTag: build-1

resources:
  - namespace.yaml
  - receive.yaml
  - consumer.yaml
  - deliver.yaml
  - console.yaml

patches:
  - path: pod.yaml
    target:
      kind: Deployment

# The ConfigMap's name includes a hash of these files, so changing one restarts the pods.
configMapGenerator:
  - name: mtaq
    files: [mtaq.conf, consumer.py]

labels:
  - pairs:
      app.kubernetes.io/name: mtaq
    includeSelectors: true
