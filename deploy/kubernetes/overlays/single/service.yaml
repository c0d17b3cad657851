apiVersion: v1
kind: Service
metadata:
  name: muster
spec:
  # If somebody scales the StatefulSet, the new pods have empty stores, and clients must not reach them.
  selector:
    apps.kubernetes.io/pod-index: "0"
