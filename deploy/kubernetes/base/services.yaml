# Where clients go.
apiVersion: v1
kind: Service
metadata:
  name: muster
spec:
  ipFamilyPolicy: PreferDualStack
  ports:
    - name: http
      port: 4000
      targetPort: http
      appProtocol: http
---
# The names of the pods: for the StatefulSet, for load balancers that choose a node themselves, for nodes that look for
# each other. Each pod has one address here, in the Kubernetes cluster's primary family.
apiVersion: v1
kind: Service
metadata:
  name: muster-headless
spec:
  clusterIP: None
  # Nodes find each other before they are ready, and while they drain.
  publishNotReadyAddresses: true
  ports:
    - name: http
      port: 4000
      targetPort: http
