{{- define "regent.name" -}}
{{ .Release.Name | trimSuffix "-operator" }}-operator
{{- end }}

{{/* Names objects outside the release's namespace, where two releases of one name would collide. */}}
{{- define "regent.globalName" -}}
{{ .Release.Namespace }}:{{ include "regent.name" . }}
{{- end }}

{{- define "regent.selector" -}}
app.kubernetes.io/name: regent-operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "regent.labels" -}}
{{ include "regent.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "regent.image" -}}
{{ required "set image.repository to your build of deploy/container" .Values.image.repository }}:
{{- .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "regent.bindingName" -}}
{{ include "regent.globalName" . }}:namespace
{{- end }}
