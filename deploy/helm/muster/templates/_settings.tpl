{{/* The text of muster.toml: `settings`, and what the ports and volumes of the pods depend on. */}}
{{- define "muster.toml" -}}
{{- $http := dict "listen" "[::]:4000" "metrics_listen" "[::]:9090" }}
{{- $store := dict "data_dir" "/var/lib/muster" }}
{{- $sections := mergeOverwrite (dict "http" $http "store" $store) (deepCopy .Values.settings) }}
{{- range $section, $settings := $sections }}
[{{ $section }}]
{{- range $name, $value := $settings }}
{{ $name }} = {{ include "muster.tomlValue" $value }}
{{- end }}
{{ end }}
{{- end }}

{{/* One value in TOML. Helm's own toToml would write the integers of a values file as floats. */}}
{{- define "muster.tomlValue" -}}
{{- $parts := list }}
{{- if kindIs "map" . }}
  {{- range $name, $value := . }}
    {{- $parts = append $parts (printf "%s = %s" (toJson $name) (include "muster.tomlValue" $value)) }}
  {{- end }}
  {{- printf "{ %s }" (join ", " $parts) }}
{{- else if kindIs "slice" . }}
  {{- range . }}
    {{- $parts = append $parts (include "muster.tomlValue" .) }}
  {{- end }}
  {{- printf "[%s]" (join ", " $parts) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}
