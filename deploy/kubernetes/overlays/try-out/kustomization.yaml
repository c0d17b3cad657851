# The cluster with a small PostgreSQL and Valkey beside it, to try it out: without copies, backups or TLS to them.
# Every apply resets it to three pods, unless you add components/node-scaling.
#
#   kubectl apply -k deploy/kubernetes/overlays/try-out
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../cluster
components:
  - ../../components/try-out-stores
