# Scales the worker on its queue's length. It needs KEDA, and a Prometheus server that scrapes the nodes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - scaledobject.yaml
