{{/* The text of muster.toml: `settings`, and what the ports and volumes of the pods depend on. */}}
{{- define "muster.toml" -}}
{{- $http := dict "listen" "[::]:4000" "metrics_listen" "[::]:9090" }}
{{- $store := dict "data_dir" "/var/lib/muster" }}
{{- $sections := mergeOverwrite (dict "http" $http "store" $store) (deepCopy .Values.settings) }}
{{- range $section, $settings := $sections }}
[{{ $section }}]
{{- range $name, $value := $settings }}
{{- if not (kindIs "invalid" $value) }}
{{ $name }} = {{ include "muster.tomlValue" (list (printf "settings.%s.%s" $section $name) $value) }}
{{- end }}
{{- end }}
{{ end }}
{{- end }}

{{/*
One value in TOML. The argument lists the setting's name and the value. Helm's own toToml would write the integers of
a values file as floats. A null has the kind "invalid", and is left out of tables.
*/}}
{{- define "muster.tomlValue" -}}
{{- $setting := index . 0 }}
{{- $value := index . 1 }}
{{- $parts := list }}
{{- if kindIs "map" $value }}
  {{- range $key, $entry := $value }}
    {{- if not (kindIs "invalid" $entry) }}
      {{- $parts = append $parts (printf "%s = %s" (toJson $key) (include "muster.tomlValue" (list $setting $entry))) }}
    {{- end }}
  {{- end }}
  {{- printf "{ %s }" (join ", " $parts) }}
{{- else if kindIs "slice" $value }}
  {{- range $value }}
    {{- $parts = append $parts (include "muster.tomlValue" (list $setting .)) }}
  {{- end }}
  {{- printf "[%s]" (join ", " $parts) }}
{{- else if kindIs "invalid" $value }}
  {{- fail (printf "%s has a null in a list." $setting) }}
{{- else if and (kindIs "float64" $value) (ge $value 9007199254740992.0) }}
  {{- fail (printf "%s has a number so large that Helm rounds it. Put it in quotes." $setting) }}
{{- else }}
  {{- toJson $value }}
{{- end }}
{{- end }}
