{{- if .Values.monitoring.prometheusOperator }}
{{- $labels := mergeOverwrite (include "muster.selector" . | fromYaml) .Values.monitoring.labels }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  # This names the job `muster`, which the alerts need to detect a node that has never responded.
  jobLabel: app.kubernetes.io/name
  # The alerts tell the releases in one namespace apart by this label.
  podTargetLabels:
    - app.kubernetes.io/instance
  selector:
    matchLabels: {{- include "muster.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.grafanaDashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "muster.name" . }}-dashboard
  labels:
    {{- include "muster.selector" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  muster.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
