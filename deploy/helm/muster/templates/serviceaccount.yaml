# A node never calls the Kubernetes API. It finds its peers by DNS.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- include "muster.selector" . | nindent 4 }}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
