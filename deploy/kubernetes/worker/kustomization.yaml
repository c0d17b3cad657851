# Your worker, in the same namespace as the nodes. An overlay names its image; see deploy/README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
labels:
  - pairs:
      app.kubernetes.io/name: muster-worker
    includeSelectors: true
