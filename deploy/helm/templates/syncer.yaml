{{- if .Values.hub.enabled }}
{{- $syncer := .Values.syncer }}
{{- if not (or .Values.storage.url .Values.storage.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "diloco.metadata" (list . "storage") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [{{ .Values.storage.accessMode }}]
  resources: {requests: {storage: {{ .Values.storage.size }}}}
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
---
{{- end }}
# Not part of the pod template, so that scaling the learners does not restart the syncer.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "diloco.metadata" (list . "syncer") | nindent 2 }}
  # validate.yaml compares upgrades with these. A run keeps the settings that an upgrade omits.
  annotations:
    decoupled-diloco/run: {{ include "diloco.run" . | quote }}
    decoupled-diloco/settings: {{ mergeOverwrite (include "diloco.installedSettings" . | default "{}" | fromJson) .Values.settings | toJson | quote }}
data:
  DILOCO_LEARNERS: {{ .Values.learner.replicas | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "diloco.metadata" (list . "syncer") | nindent 2 }}
spec:
  replicas: {{ ternary 2 1 $syncer.spare }}
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "diloco.labels" (list . "syncer") | nindent 6 }}
  template:
    {{- include "diloco.pod" (list . "syncer") | nindent 4 }}
      {{- if not $syncer.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "diloco.labels" (list . "syncer") | nindent 20 }}
      {{- end }}
      containers:
        - name: syncer
          {{- include "diloco.container" (list . .Values.image) | nindent 10 }}
          {{- include "diloco.command" . | nindent 10 }}
          args:
            - syncer
            - --keep-serving
            - --dir=/tmp/run
            {{- include "diloco.syncerOptions" . | nindent 12 }}
          {{- if or .Values.metrics.enabled .Values.metrics.podMonitor }}
            - --metrics-address=0.0.0.0:9551
          ports: [{name: metrics, containerPort: 9551}]
          {{- end }}
          workingDir: /tmp
          envFrom: {{ prepend $syncer.envFrom (dict "configMapRef" (dict "name" (print .Release.Name "-syncer"))) | toJson }}
          # As variables, these also apply to `diloco status`, `export` and `stop` under `kubectl exec`.
          env:
            {{- range $syncer.env }}
            - {{ toJson . }}
            {{- end }}
            - {name: DILOCO_KEY, value: /keys/key}
            - name: DILOCO_BROKER
              value: {{ include "diloco.address" . }}
            - name: DILOCO_STORAGE
              value: {{ .Values.storage.url | default (print "/storage/" (include "diloco.run" .)) | quote }}
            # Restarts the syncer when the training changes. If the run has finished, it then refuses the new learners.
            - name: LEARNER_CHECKSUM
              value: {{ pick .Values.learner "command" "image" "env" "envFrom" "volumes" | toJson | sha256sum | quote }}
            {{- include "diloco.redisVariables" . | nindent 12 }}
          resources: {{ toJson $syncer.resources }}
          # No liveness probe: a syncer is also silent while it recovers a large model, or while the broker is down.
          readinessProbe: {{- include "diloco.runProbe" . | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: key, mountPath: /keys}
            {{- if not .Values.storage.url }}
            - {name: storage, mountPath: /storage}
            {{- end }}
            {{- range $syncer.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{- include "diloco.keyVolume" (list . "syncer") | nindent 10 }}
        {{- if not .Values.storage.url }}
        - {name: storage, persistentVolumeClaim: {claimName: {{ include "diloco.claim" . }}}}
        {{- end }}
        {{- range $syncer.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
