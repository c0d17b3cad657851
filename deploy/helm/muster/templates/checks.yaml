{{- /* Rejects combinations of values that cannot work. The schema could do that too, but could not say why. */ -}}

{{- if gt (len (include "muster.name" .)) 52 }}
  {{- fail "The release's name is too long. A StatefulSet whose name has more than 52 characters cannot create pods." }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" .Release.Name) }}
  {{- fail "The release's name must start with a letter and contain no dots, because the Services are named after it." }}
{{- end }}

{{- if and .Values.autoscaling.enabled (not .Values.cluster.enabled) }}
  {{- fail "autoscaling.enabled requires cluster.enabled, because single nodes do not share a store." }}
{{- end }}
{{- if and (not .Values.autoscaling.enabled) (eq (int .Values.autoscaling.minReplicas) (int .Values.autoscaling.maxReplicas)) }}
  {{- fail "Equal autoscaling.minReplicas and autoscaling.maxReplicas fix the number of pods only with autoscaling.enabled." }}
{{- end }}

{{- if and .Values.migration.enabled (not .Values.cluster.enabled) }}
  {{- fail "migration.enabled requires cluster.enabled, because a single node migrates its own volume." }}
{{- end }}
{{- if .Values.migration.enabled }}
  {{- $sharesRole := eq .Values.migration.secret .Values.cluster.storesSecret }}
  {{- if and (not $sharesRole) (not .Values.migration.grantTo) }}
    {{- fail "migration.enabled requires migration.grantTo, which names the nodes' role. Otherwise they cannot use the tables." }}
  {{- end }}
  {{- if and $sharesRole .Values.migration.grantTo }}
    {{- fail "migration.secret and cluster.storesSecret are the same, so the nodes would not use the role in migration.grantTo." }}
  {{- end }}
{{- end }}

{{- range $name := list "unready_ms" "timeout_ms" }}
  {{- if kindIs "string" (get $.Values.settings.drain $name) }}
    {{- fail (printf "settings.drain.%s must be a number of milliseconds, such as 60000, because the chart computes the pods' grace period from it." $name) }}
  {{- end }}
{{- end }}

{{- $reasons := dict
  "http.listen" "The chart sets it."
  "http.metrics_listen" "The chart sets it."
  "http.tls_certificate" "The probes and routes use plain HTTP. End TLS at the ingress or gateway."
  "http.tls_key" "The probes and routes use plain HTTP. End TLS at the ingress or gateway."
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
  {{- if and (not $isCluster) (ne (int .spec.replicas) 1) }}
    {{- fail (printf "A single node must have one pod. Run `kubectl scale statefulset %s --replicas 1` first." .metadata.name) }}
  {{- end }}

  {{- range .spec.volumeClaimTemplates }}
    {{- $size := .spec.resources.requests.storage }}
    {{- if ne (include "muster.bytes" $size) (include "muster.bytes" $.Values.volume.size) }}
      {{- fail (printf "An upgrade cannot change volume.size. Restore it to %s, and grow the PersistentVolumeClaim itself. See \"The volume\" in deploy/README.md." $size) }}
    {{- end }}
    {{- $class := .spec.storageClassName | default "" }}
    {{- if ne $class ($.Values.volume.storageClass | default "") }}
      {{- fail (printf "An upgrade cannot change volume.storageClass. Restore it to %q." $class) }}
    {{- end }}
  {{- end }}
{{- end }}
