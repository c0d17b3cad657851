{{- /* Rejects combinations of values that cannot work. The schema could do that too, but could not say why. */ -}}

{{- if gt (len (include "muster.name" .)) 52 }}
  {{- fail "The release's name is too long. A StatefulSet whose name has more than 52 characters cannot create pods." }}
{{- end }}

{{- if and .Values.autoscaling.enabled (not .Values.cluster.enabled) }}
  {{- fail "autoscaling.enabled requires cluster.enabled, because single nodes do not share a store." }}
{{- end }}
{{- if and .Values.migration.enabled (not .Values.cluster.enabled) }}
  {{- fail "migration.enabled requires cluster.enabled, because a single node migrates its own volume." }}
{{- end }}

{{- $reasons := dict
  "http.listen" "The chart sets it."
  "http.metrics_listen" "The chart sets it."
  "store.data_dir" "The chart sets it."
  "store.migrate" "Use migration.enabled."
  "store.url" "Put it in the Secret that cluster.storesSecret names."
  "cluster.redis_url" "Put it in the Secret that cluster.storesSecret names."
  "cluster.name" "The chart sets it."
  "cluster.node" "The chart sets it."
  "cluster.listen" "The chart sets it."
  "cluster.advertise" "The chart sets it."
  "cluster.dns" "The chart sets it."
  "cluster.ca" "Use cluster.tlsSecret."
  "cluster.certificate" "Use cluster.tlsSecret."
  "cluster.key" "Use cluster.tlsSecret."
  "oidc.client_secret" "Put it in the Secret that oidcSecret names."
}}
{{- range $section, $settings := .Values.settings }}
  {{- range $name, $_ := $settings }}
    {{- with get $reasons (printf "%s.%s" $section $name) }}
      {{- fail (printf "settings.%s.%s is not allowed. %s" $section $name .) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Kubernetes would reject the changed StatefulSet too, but only after Helm has changed the other objects. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "muster.name" .) }}
  {{- $isCluster := empty .spec.volumeClaimTemplates }}
  {{- if ne $isCluster $.Values.cluster.enabled }}
    {{- fail "An installed release cannot switch between one node and a cluster. Restore cluster.enabled, or uninstall it first." }}
  {{- end }}
{{- end }}
