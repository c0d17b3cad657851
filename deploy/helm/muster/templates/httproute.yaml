{{- if .Values.httpRoute.enabled }}
{{- if not .Values.httpRoute.parentRefs }}
  {{- fail "httpRoute.enabled requires httpRoute.parentRefs." }}
{{- end }}
{{- $name := include "muster.name" . }}
{{- $routes := list (dict "name" $name "path" "/") }}
{{- /* The Gateway API cannot hash a credential. MCP has a route of its own, to which a gateway's policy can attach. */}}
{{- if .Values.cluster.enabled }}
  {{- $routes = append $routes (dict "name" (printf "%s-mcp" $name) "path" "/mcp") }}
{{- end }}
{{- range $routes }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ .name }}
  labels: {{- include "muster.selector" $ | nindent 4 }}
spec:
  parentRefs: {{- toYaml $.Values.httpRoute.parentRefs | nindent 4 }}
  {{- with $.Values.httpRoute.hostnames }}
  hostnames: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - matches:
        - path:
            type: PathPrefix
            value: {{ .path }}
      backendRefs:
        - name: {{ $name }}
          port: 4000
      # Zero turns off the gateway's deadline, which would end WebSockets and event streams.
      timeouts:
        request: 0s
{{- end }}
{{- end }}
