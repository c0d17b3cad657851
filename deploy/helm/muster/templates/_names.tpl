{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "muster.name" -}}
{{- if contains "muster" .Release.Name -}}
{{ .Release.Name }}
{{- else -}}
{{ .Release.Name }}-muster
{{- end -}}
{{- end }}

{{/* The labels that select the nodes of this release. */}}
{{- define "muster.selector" -}}
app.kubernetes.io/name: muster
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The Secret with the nodes' certificate. cert-manager writes it, so then each release needs its own. */}}
{{- define "muster.tlsSecret" -}}
{{- if .Values.cluster.tlsSecret -}}
{{ .Values.cluster.tlsSecret }}
{{- else if .Values.cluster.certManager -}}
{{ include "muster.name" . }}-cluster-tls
{{- else -}}
muster-cluster-tls
{{- end -}}
{{- end }}
