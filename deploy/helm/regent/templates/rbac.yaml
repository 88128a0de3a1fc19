{{- define "regent.rules.watched" }}
- apiGroups: [regent.example.org]
  resources: [coordinators, postgreses]
  verbs: [get, list, watch, patch]
- apiGroups: [regent.example.org]
  resources: [coordinators/status, postgreses/status]
  verbs: [patch]
- apiGroups: [regent.example.org]
  resources: [coordinators/finalizers, postgreses/finalizers]
  verbs: [update]
- apiGroups: [""]
  resources: [configmaps, persistentvolumeclaims, services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, update, patch, delete]
# The operator creates pods only as a dry run, to test whether they would be admitted.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
- apiGroups: [apps]
  resources: [deployments, statefulsets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch, create, update, patch, delete]
# OpenShift requires this for endpoints with addresses in the pod network. It has no effect elsewhere.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices/restricted]
  verbs: [create]
# Kubernetes leaves these behind when a selector is removed.
- apiGroups: [""]
  resources: [endpoints]
  verbs: [get, delete]
# For the routers. Without escalate and bind, the operator can grant only permissions that it has itself.
- apiGroups: [rbac.authorization.k8s.io]
  resources: [roles, rolebindings]
  verbs: [get, list, create, patch]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [get, list, create, patch]
{{- if .Values.openshift }}
# To read the namespace's range of user IDs.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
{{- end }}
- apiGroups: [cert-manager.io]
  resources: [certificates]
  verbs: [get, list, create, patch, delete]
{{- end }}

{{- define "regent.rules.workers" }}
# To read the zones, cordons and taints of Kubernetes nodes.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
{{- end }}

{{- define "regent.rules.lease" }}
# RBAC cannot limit create to a name.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [regent-operator]
  verbs: [get, update]
{{- end -}}

apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "regent.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "regent.labels" . | nindent 4 }}

{{- /* A grant without a namespace applies to the whole cluster. */}}
{{- $grants := list (dict "rules" "workers") (dict "rules" "lease" "namespace" .Release.Namespace) }}
{{- if not .Values.watchNamespaces }}
{{- $grants = append $grants (dict "rules" "watched") }}
{{- end }}

{{- range $grants }}
{{- $kind := empty .namespace | ternary "ClusterRole" "Role" }}
{{- $name := print (include "regent.globalName" $) ":" .rules }}
{{- $metadata := dict "name" $name "labels" (include "regent.labels" $ | fromYaml) }}
{{- with .namespace }}{{ $_ := set $metadata "namespace" . }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules: {{- include (print "regent.rules." .rules) $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "regent.name" $ }}, namespace: {{ quote $.Release.Namespace }} }
{{- end }}

{{- /* The role lies outside of the watched namespaces. While one of them is deleted, the operator holds its
binding by a finalizer, and so keeps the rights to remove its other finalizers. */}}
{{- if .Values.watchNamespaces }}
{{- $name := include "regent.bindingName" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $name }}
  labels: {{- include "regent.labels" . | nindent 4 }}
rules: {{- include "regent.rules.watched" . }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ quote $name }}
  namespace: {{ quote . }}
  labels: {{- include "regent.labels" $ | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "regent.name" $ }}, namespace: {{ quote $.Release.Namespace }} }
{{- end }}
{{- end }}
