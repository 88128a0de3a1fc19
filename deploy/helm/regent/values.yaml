# The manual is docs/kubernetes.md.

# Built from deploy/container. It runs the operator, and is the default image of new resources.
image:
  # Required, with its registry. No public image exists.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...
  digest: ""
  pullPolicy: IfNotPresent
  # Names of pull secrets for the operator and for all its pods. Each namespace needs them.
  # A change replaces the pods of nodes and instances, one at a time.
  pullSecrets: []
# For the operator's pod only.
imagePullSecrets: []

# Pods take the user id that OpenShift assigns to their namespace. An existing database keeps its id.
openshift: false

# The namespaces in which the operator acts and has rights. They must exist. Empty: all namespaces.
# Two releases must not watch the same namespace, and must not be installed in the same one.
watchNamespaces: []

crds:
  # Only one release in a cluster can own the CRDs. An uninstall keeps them.
  install: true

# One replica holds a Lease and acts. Failovers need none.
replicas: 1
log:
  # error, warn, info, debug or trace
  level: info
  # text or json
  format: text
resources:
  requests: { cpu: 50m, memory: 64Mi }
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  seccompProfile: { type: RuntimeDefault }
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# Both options need the CRDs of the Prometheus Operator.
monitoring:
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}
  podMonitor:
    enabled: false
    # The alert rules need 10 or less.
    intervalSeconds: 5
    # Targets get the label cluster=NAMESPACE/COORDINATOR. A prefix tells Kubernetes clusters apart.
    clusterPrefix: ""
  rules:
    enabled: false
    # Where your team reads the folder docs. The alerts link to their runbooks there.
    docsUrl: file:///usr/share/doc/regent/docs
