# Allows only the required incoming traffic to Regent's pods in one namespace. Outgoing traffic is not restricted.
# Adapt the selectors for the operator, your applications and your Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: regent
spec:
  podSelector: &regent
    matchLabels: { app.kubernetes.io/managed-by: regent-operator }
  policyTypes: [Ingress]
  ingress:
    # Between Regent's pods: 7400 for the coordinators, 5432 for replication, poolers and drills, and 5532 for
    # cloning during a restore or an upgrade.
    - from: [{ podSelector: *regent }]
      ports: [{ port: 7400 }, { port: 5432 }, { port: 5532 }]
    # The operator queries the coordinators, reads metrics, and tests the application's login.
    - from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: regent-system } } }]
      ports: [{ port: 7400 }, { port: 7402 }, { port: 8008 }, { port: 5432 }]
    # Your applications.
    - from: [{ podSelector: { matchLabels: { uses-database: "true" } } }]
      ports: [{ port: 5432 }]
    # Your Prometheus. 9187 is the port of postgres_exporter.
    - from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
      ports: [{ port: 7402 }, { port: 8008 }, { port: 9187 }]
