{{- if .Values.migration.enabled }}
{{- $name := printf "%s-migrate" (include "muster.name" .) -}}
# Hooks run before the release's other objects are created or updated. The Job therefore has its own copy of the
# settings, and cannot use the nodes' service account.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  muster.toml: | {{- include "muster.toml" . | trim | nindent 4 }}
---
# A failed Job stays until the next attempt, so that its log can be read.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      # These differ from the nodes' labels, so that the Services and the disruption budget do not select this pod.
      labels:
        app.kubernetes.io/name: muster-migrate
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
      {{- with .Values.migration.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "muster.pod" . | nindent 6 }}
      {{- with .Values.migration.serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: migrate
          {{- include "muster.container" . | nindent 10 }}
          args:
            - migrate
            {{- with .Values.migration.grantTo }}
            {{- /* Kubernetes expands $(NAME) in arguments, and reads $$ as one dollar sign. */}}
            - {{ printf "--grant-to=%s" . | replace "$" "$$" | quote }}
            {{- end }}
          env:
            - name: MUSTER_CONFIG
              value: /etc/muster/muster.toml
            {{- include "muster.secretVariable" (list "MUSTER_STORE_URL" .Values.migration.secret "postgres-url") | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - name: config
              mountPath: /etc/muster
              readOnly: true
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
