apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- include "muster.selector" . | nindent 4 }}
data:
  muster.toml: | {{- include "muster.toml" . | trim | nindent 4 }}
