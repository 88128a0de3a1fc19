{{- $labels := mergeOverwrite (include "regent.labels" . | fromYaml) .Values.monitoring.labels }}
{{- $monitor := .Values.monitoring.podMonitor }}
{{- if $monitor.enabled }}
{{- $nodes := dict "job" "nodes" "component" "node" "port" "monitor" }}
{{- $agents := dict "job" "agents" "component" "postgres" "port" "agent" }}
{{- range list $nodes $agents }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Release.Name }}-{{ .job }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  namespaceSelector:
    {{- if $.Values.watchNamespaces }}
    matchNames: {{ toJson $.Values.watchNamespaces }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/managed-by: regent-operator
      app.kubernetes.io/component: {{ .component }}
  podMetricsEndpoints:
    - port: {{ .port }}
      interval: {{ $monitor.intervalSeconds }}s
      params: { deprecated: ["false"] }
      # The rules and the dashboards select by job and group by cluster. A pod's name outlives its address.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: regent-{{ .job }}
        - action: replace
          targetLabel: cluster
          sourceLabels:
            - __meta_kubernetes_namespace
            - __meta_kubernetes_pod_label_regent_example_org_coordinator
          separator: /
          replacement: {{ print $monitor.clusterPrefix "$1" | quote }}
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_pod_name]
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "regent.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: health
      relabelings:
        - { action: replace, targetLabel: job, replacement: regent-operator }
{{- end }}

{{- if .Values.monitoring.rules.enabled }}
{{- /* The file is a link to deploy/observability/rules.yml. `helm package` stores its content. */}}
{{- $rules := .Files.Get "files/rules.yml" }}
{{- if not (contains "groups:" $rules) }}
{{- fail "files/rules.yml has no rules: use the packaged chart, or a checkout with symbolic links" }}
{{- end }}
{{- $docs := trimSuffix "/" .Values.monitoring.rules.docsUrl }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- $rules | replace "file:///usr/share/doc/regent/docs" $docs | nindent 2 }}
{{- end }}
