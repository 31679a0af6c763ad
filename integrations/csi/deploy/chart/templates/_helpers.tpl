{{/* The parameters of a class, as strings. */}}
{{- define "pstorage.parameters" }}
  {{- range $key, $value := . }}
  {{- /* Helm reads numbers as floats, and would print a large one with an exponent. */}}
  {{ $key }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
  {{- end }}
{{- end }}

{{/* The API version of VolumeAttributesClass, or nothing if that is off. With --reuse-values its settings can be missing. */}}
{{- define "pstorage.attributesVersion" }}
  {{- if (.Values.volumeAttributesClass).enabled }}
    {{- if semverCompare "<1.31-0" .Capabilities.KubeVersion.Version }}
      {{- fail "volumeAttributesClass needs Kubernetes 1.31 or later" }}
    {{- end }}
    {{- semverCompare "<1.34-0" .Capabilities.KubeVersion.Version | ternary "v1beta1" "v1" }}
  {{- else if (.Values.volumeAttributesClass).classes }}
    {{- fail "volumeAttributesClass.classes needs volumeAttributesClass.enabled=true" }}
  {{- end }}
{{- end }}
