apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "regent.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "regent.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "regent.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "regent.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "regent.name" . }}
      # A Service named regent would set REGENT_* variables.
      enableServiceLinks: false
      {{- $security := .Values.podSecurityContext }}
      {{- if .Values.openshift }}{{ $security = omit $security "runAsUser" "runAsGroup" }}{{ end }}
      securityContext: {{- toYaml $security | nindent 8 }}
      {{- $pull := .Values.imagePullSecrets }}
      {{- range .Values.image.pullSecrets }}{{ $pull = append $pull (dict "name" .) }}{{ end }}
      {{- with $pull }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{- dict $key . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "regent.selector" . | nindent 14 }}
      containers:
        - name: operator
          image: {{ include "regent.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [regent-operator]
          args:
            - run
            - {{ print "--image=" (include "regent.image" .) | quote }}
            - {{ print "--log=" .Values.log.level | quote }}
            - --log-format={{ .Values.log.format }}
            {{- range .Values.watchNamespaces }}
            - --namespace={{ . }}
            {{- end }}
            {{- if .Values.watchNamespaces }}
            - {{ print "--role-binding=" (include "regent.bindingName" .) | quote }}
            {{- end }}
            {{- range .Values.image.pullSecrets }}
            - {{ print "--image-pull-secret=" . | quote }}
            {{- end }}
            {{- if .Values.openshift }}
            - --openshift
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
          ports:
            - { name: health, containerPort: 8080 }
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            timeoutSeconds: 5
            periodSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
      volumes:
        # In memory, because it holds private keys.
        - name: tmp
          emptyDir: { medium: Memory, sizeLimit: 64Mi }
