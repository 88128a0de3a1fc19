# Three coordinators and a database with three instances. This requires the operator: see docs/kubernetes.md.
apiVersion: regent.example.org/v1alpha1
kind: Coordinator
metadata:
  name: regent
spec:
  nodes: 3
---
apiVersion: regent.example.org/v1alpha1
kind: Postgres
metadata:
  name: orders
spec:
  coordinator: regent
  instances: 3
  storage: { size: 10Gi }
