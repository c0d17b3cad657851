apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: muster
spec:
  # This removes the field, so that applying the overlay does not undo a scaling.
  replicas: null
  template:
    spec:
      containers:
        - name: muster
          # All pods share one certificate. Its files have the names that cert-manager uses.
          env:
            - name: MUSTER_CLUSTER_CA
              value: /etc/muster-cluster/ca.crt
            - name: MUSTER_CLUSTER_CERTIFICATE
              value: /etc/muster-cluster/tls.crt
            - name: MUSTER_CLUSTER_KEY
              value: /etc/muster-cluster/tls.key
