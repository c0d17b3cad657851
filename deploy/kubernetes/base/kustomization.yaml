# One node, without a store: overlays/single and overlays/cluster say where things are kept.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - services.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
# Its name ends in a hash of its content, so that pods are replaced when it changes.
configMapGenerator:
  - name: muster
    files:
      - muster.toml
labels:
  - pairs:
      app.kubernetes.io/name: muster
    includeSelectors: true
images:
  # Where it was pushed is for an overlay to say; see deploy/README.md.
  - name: muster
    newTag: 0.3.0
