# Runs the handle function in this directory's consumer.py, in place of the loop in ../consumer.py.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: consumer.yaml

configMapGenerator:
  - name: mtaq
    behavior: merge
    files: [consumer.py]
