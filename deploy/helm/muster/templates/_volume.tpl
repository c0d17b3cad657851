{{/* The bytes in a size such as 10Gi. Kubernetes stores 1024Mi as 1Gi, so sizes cannot be compared as text. */}}
{{- define "muster.bytes" -}}
{{- $number := regexFind "^[0-9]+" . }}
{{- $unit := trimPrefix $number . }}
{{- $base := ternary 1024 1000 (hasSuffix "i" $unit) }}
{{- $exponent := get (dict "M" 2 "G" 3 "T" 4 "P" 5) (trimSuffix "i" $unit) }}
{{- $bytes := int64 $number }}
{{- range until (int $exponent) }}
  {{- $bytes = mul $bytes $base }}
{{- end }}
{{- $bytes }}
{{- end }}
