# Leaves the number of nodes to `kubectl scale` or an autoscaler. Use it in an overlay over cluster or try-out.
# A running cluster must be prepared first, or it shrinks to one pod. See "Scaling an existing overlay" in deploy/README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: nodes.yaml
