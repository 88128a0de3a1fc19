{{- /* Adds both kinds to the built-in roles view and edit. The role admin includes those. */}}
{{- if .Values.crds.install }}
{{- $edit := list "create" "update" "patch" "delete" "deletecollection" }}
{{- range $role, $verbs := dict "view" (list "get" "list" "watch") "edit" $edit }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "regent.globalName" $ }}:{{ $role }}
  labels: {{- include "regent.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
  - apiGroups: [regent.example.org]
    resources: [coordinators, postgreses, postgreses/scale]
    verbs: {{ toJson $verbs }}
{{- end }}
{{- end }}
