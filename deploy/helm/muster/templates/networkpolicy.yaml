{{- if .Values.networkPolicy.enabled }}
# This restricts only incoming connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "muster.selector" . | nindent 6 }}
  policyTypes:
    - Ingress
  ingress:
    - ports:
        - port: http
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ .Values.networkPolicy.monitoringNamespace | quote }}
      ports:
        - port: metrics
    {{- if .Values.cluster.enabled }}
    - from:
        - podSelector:
            matchLabels: {{- include "muster.selector" . | nindent 14 }}
      ports:
        - port: cluster
    {{- end }}
{{- end }}
