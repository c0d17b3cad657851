apiVersion: v1
kind: Service
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  selector:
    {{- include "muster.selector" . | nindent 4 }}
    {{- if not .Values.cluster.enabled }}
    # If somebody scales the StatefulSet, the new pods have empty stores, and clients must not reach them.
    apps.kubernetes.io/pod-index: "0"
    {{- end }}
  ipFamilyPolicy: PreferDualStack
  ports:
    - name: http
      port: 4000
      targetPort: http
      appProtocol: http
  {{- if .Values.cluster.enabled }}
  # A client stays with one node for as long as an MCP session may be idle.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP:
      timeoutSeconds: 3600
  {{- end }}
---
# The names of the pods. Each has one address, in the Kubernetes cluster's primary family.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "muster.name" . }}-headless
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  selector: {{- include "muster.selector" . | nindent 4 }}
  clusterIP: None
  # Nodes find each other before they are ready, and while they drain.
  publishNotReadyAddresses: true
  ports:
    {{- if .Values.cluster.enabled }}
    - name: cluster
      port: 4100
      targetPort: cluster
    {{- end }}
    - name: http
      port: 4000
      targetPort: http
