# Three Regent coordinators, without the operator. See deploy/README.md.
apiVersion: v1
kind: Service
metadata:
  name: regent
spec:
  clusterIP: None
  # A coordinator becomes ready only after it has reached the others, so their names must resolve before then.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: regent }
  ports:
    - { name: grpc, port: 7400 }
    - { name: https, port: 7401 }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: regent
data:
  regent-0.toml: |
    node_id = 1
    cluster = "prod"
    data_dir = "/var/lib/regent/node"
    listen = { grpc = "0.0.0.0:7400", http = "0.0.0.0:7401" }
    initial_members = [
      { id = 1, address = "regent-0.regent:7400" },
      { id = 2, address = "regent-1.regent:7400" },
      { id = 3, address = "regent-2.regent:7400" },
    ]
    [tls]
    cert = "/etc/regent/tls/regent-0.crt"
    key = "/etc/regent/tls/regent-0.key"
    ca = "/etc/regent/tls/bundle.crt"
    trust_domain = "example.org"
  regent-1.toml: |
    node_id = 2
    cluster = "prod"
    data_dir = "/var/lib/regent/node"
    listen = { grpc = "0.0.0.0:7400", http = "0.0.0.0:7401" }
    initial_members = [
      { id = 1, address = "regent-0.regent:7400" },
      { id = 2, address = "regent-1.regent:7400" },
      { id = 3, address = "regent-2.regent:7400" },
    ]
    [tls]
    cert = "/etc/regent/tls/regent-1.crt"
    key = "/etc/regent/tls/regent-1.key"
    ca = "/etc/regent/tls/bundle.crt"
    trust_domain = "example.org"
  regent-2.toml: |
    node_id = 3
    cluster = "prod"
    data_dir = "/var/lib/regent/node"
    listen = { grpc = "0.0.0.0:7400", http = "0.0.0.0:7401" }
    initial_members = [
      { id = 1, address = "regent-0.regent:7400" },
      { id = 2, address = "regent-1.regent:7400" },
      { id = 3, address = "regent-2.regent:7400" },
    ]
    [tls]
    cert = "/etc/regent/tls/regent-2.crt"
    key = "/etc/regent/tls/regent-2.key"
    ca = "/etc/regent/tls/bundle.crt"
    trust_domain = "example.org"
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: regent
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: regent }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: regent
spec:
  serviceName: regent
  # Do not scale this StatefulSet. Use `regent members` to add or remove coordinators.
  replicas: 3
  # Start the pods together, because the first coordinator cannot become ready until the second one is running.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: regent }
  template:
    metadata:
      labels: { app.kubernetes.io/name: regent }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: topology.kubernetes.io/zone
              labelSelector:
                matchLabels: { app.kubernetes.io/name: regent }
      containers:
        - name: node
          image: regent:0.4.0
          args: [server, --config, /etc/regent/config/$(POD).toml]
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: grpc, containerPort: 7400 }
            - { name: https, containerPort: 7401 }
          # There is no CPU limit, because a throttled coordinator misses heartbeats.
          resources:
            requests: { cpu: 500m, memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # The probes use curl because the port requires a client certificate, which httpGet cannot present.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - curl -fsSk --cert /etc/regent/tls/$POD.crt --key /etc/regent/tls/$POD.key https://127.0.0.1:7401/livez
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            exec:
              command:
                - sh
                - -c
                - curl -fsSk --cert /etc/regent/tls/$POD.crt --key /etc/regent/tls/$POD.key https://127.0.0.1:7401/livez
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - curl -fsSk --cert /etc/regent/tls/$POD.crt --key /etc/regent/tls/$POD.key https://127.0.0.1:7401/readyz
            timeoutSeconds: 5
            periodSeconds: 5
          volumeMounts:
            - { name: data, mountPath: /var/lib/regent }
            - { name: config, mountPath: /etc/regent/config, readOnly: true }
            - { name: tls, mountPath: /etc/regent/tls, readOnly: true }
      volumes:
        - name: config
          configMap: { name: regent }
        - name: tls
          # 288 is mode 0440 in decimal.
          secret: { secretName: regent-tls, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
