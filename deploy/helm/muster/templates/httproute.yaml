{{- if .Values.httpRoute.enabled }}
{{- if not .Values.httpRoute.parentRefs }}
  {{- fail "httpRoute.enabled requires httpRoute.parentRefs." }}
{{- end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ include "muster.name" . }}
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  parentRefs: {{- toYaml .Values.httpRoute.parentRefs | nindent 4 }}
  {{- with .Values.httpRoute.hostnames }}
  hostnames: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - backendRefs:
        - name: {{ include "muster.name" . }}
          port: 4000
      # Zero turns off the gateway's deadline, which would end WebSockets and event streams.
      timeouts:
        request: 0s
{{- end }}
