{{- define "muster.ingressAnnotations" -}}
# A node closes an idle WebSocket after 90 seconds, so the proxy must wait longer.
nginx.ingress.kubernetes.io/proxy-read-timeout: "120"
nginx.ingress.kubernetes.io/proxy-send-timeout: "120"
# Chunks and uploads pass through as they arrive, and the nodes limit their size.
nginx.ingress.kubernetes.io/proxy-buffering: "off"
nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
nginx.ingress.kubernetes.io/proxy-body-size: "0"
# nginx would repeat a GET, PUT or DELETE that a node has already received, which can run a hosted agent's code twice.
nginx.ingress.kubernetes.io/proxy-next-upstream: "off"
# Query strings contain credentials. Only the controller's own configuration can keep them out of the error log.
nginx.ingress.kubernetes.io/enable-access-log: "false"
{{- end }}

{{- define "muster.mcpIngressAnnotations" -}}
{{ include "muster.ingressAnnotations" . }}
# All requests of an MCP session must reach the same node, and MCP clients store no cookies.
nginx.ingress.kubernetes.io/upstream-hash-by: $http_x_api_key$http_api_key$http_authorization
{{- end }}

{{- if .Values.ingress.enabled }}
{{- $name := include "muster.name" . }}
{{- $ingress := .Values.ingress }}
{{- $host := required "ingress.enabled requires ingress.host." $ingress.host }}
{{- $routes := list (dict "name" $name "path" "/" "service" $name "annotations" "muster.ingressAnnotations") }}
{{- if .Values.cluster.enabled }}
  {{- $mcpName := printf "%s-mcp" $name }}
  {{- $routes = append $routes (dict "name" $mcpName "path" "/mcp" "service" $mcpName "annotations" "muster.mcpIngressAnnotations") }}
---
# ingress-nginx balances each Service in one way, so the MCP route needs a Service of its own.
apiVersion: v1
kind: Service
metadata:
  name: {{ $mcpName }}
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  selector: {{- include "muster.selector" . | nindent 4 }}
  ipFamilyPolicy: PreferDualStack
  ports:
    - name: http
      port: 4000
      targetPort: http
      appProtocol: http
{{- end }}
{{- range $routes }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .name }}
  labels: {{- include "muster.selector" $ | nindent 4 }}
  annotations: {{- mergeOverwrite (include .annotations $ | fromYaml) $ingress.annotations | toYaml | nindent 4 }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls:
    - hosts: [{{ quote $host }}]
      secretName: {{ quote . }}
  {{- end }}
  rules:
    - host: {{ quote $host }}
      http:
        paths:
          - path: {{ .path }}
            pathType: Prefix
            backend:
              service:
                name: {{ .service }}
                port:
                  name: http
{{- end }}
{{- end }}
