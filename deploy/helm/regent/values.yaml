# For the documentation, see docs/kubernetes.md.

# The image that you built from deploy/container. It runs the operator, and is the default image for new resources.
image:
  # Required, because there is no public image. Include the registry.
  repository: ""
  # If empty, the chart's appVersion is used.
  tag: ""
  # An optional digest, in the form sha256:...
  digest: ""
  pullPolicy: IfNotPresent
  # The names of pull secrets for the operator and all pods that it creates. They must exist in every namespace.
  # Changing this list replaces the pods of coordinators and instances, one at a time.
  pullSecrets: []
# Pull secrets for the operator's own pod only.
imagePullSecrets: []

# If true, pods run with the user ID that OpenShift assigns to their namespace. An existing database keeps its user ID.
openshift: false

# The namespaces that the operator manages and has permissions in. They must already exist. If the list is empty, the
# operator manages all namespaces.
# Two Helm releases must not watch the same namespace, or be installed in the same namespace.
watchNamespaces: []

crds:
  # Only one Helm release in a Kubernetes cluster can own the CRDs. Uninstalling the release does not delete them.
  install: true

# Replicas of the operator. Only the one that holds the Lease is active. Failovers work even if none is running.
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

# Both podMonitor and rules require the CRDs of the Prometheus Operator.
monitoring:
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}
  podMonitor:
    enabled: false
    # The scrape interval. The alerting rules require 10 seconds or less.
    intervalSeconds: 5
    # Targets get the label cluster=NAMESPACE/COORDINATOR. Set a prefix to distinguish several Kubernetes clusters.
    clusterPrefix: ""
  rules:
    enabled: false
    # The URL at which your team can read Regent's docs directory. Alerts link to their runbooks under this URL.
    docsUrl: file:///usr/share/doc/regent/docs
