# One node with its store inside, on a volume of its own.
#
#   kubectl apply -k deploy/kubernetes/overlays/single
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - path: volume.yaml
  - path: service.yaml
