# Three nodes that share PostgreSQL, with Redis or Valkey for when they cannot reach each other. Where those are, what the
# nodes know each other by, and their certificates come from secrets; deploy/README.md says how to make them.
#
# DO NOT SCALE THIS OVERLAY BY ITSELF. Every apply resets it to three pods, and a fourth pod has no certificate.
# Use it with components/node-scaling, as "Kustomize" in deploy/README.md shows. Without that component:
#
#   kubectl apply -k deploy/kubernetes/overlays/cluster
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - path: nodes.yaml
  - path: services.yaml
  - target:
      kind: NetworkPolicy
      name: muster
    patch: |-
      # Nodes speak to each other, and nobody else speaks to them there.
      - op: add
        path: /spec/ingress/-
        value:
          from:
            - podSelector:
                matchLabels:
                  app.kubernetes.io/name: muster
          ports:
            - port: cluster
