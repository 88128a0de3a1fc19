{{- /* A finalizer alone cannot undo a deletion, and does not stop one in the foreground. */}}
{{- if and .Values.crds.install (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: coordinator-in-use.regent.example.org
  labels: {{- include "regent.labels" . | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - { apiGroups: [regent.example.org], apiVersions: ["*"], operations: [DELETE], resources: [coordinators] }
  validations:
    - expression: >-
        !has(oldObject.metadata.finalizers) || !('regent.example.org/in-use' in oldObject.metadata.finalizers)
        || has(oldObject.spec.paused) && oldObject.spec.paused || has(namespaceObject.metadata.deletionTimestamp)
      message: databases use this Coordinator; delete each Postgres first, or set spec.paused to delete it anyway
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: coordinator-in-use.regent.example.org
  labels: {{- include "regent.labels" . | nindent 4 }}
spec:
  policyName: coordinator-in-use.regent.example.org
  validationActions: [Deny]
{{- end }}
