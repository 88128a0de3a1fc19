# A database for a Kubernetes cluster with one worker, such as kind or minikube. It does not survive the loss of
# that worker.
apiVersion: regent.example.org/v1alpha1
kind: Coordinator
metadata:
  name: regent
spec:
  storage: { size: 1Gi, accessMode: ReadWriteOnce }
  resources: { requests: { cpu: 50m, memory: 64Mi } }
  podTemplate: { affinity: { podAntiAffinity: {} } }
---
apiVersion: regent.example.org/v1alpha1
kind: Postgres
metadata:
  name: orders
spec:
  instances: 2
  storage: { size: 5Gi, accessMode: ReadWriteOnce }
  resources: { requests: { cpu: 50m } }
  podTemplate: { affinity: { podAntiAffinity: {} } }
