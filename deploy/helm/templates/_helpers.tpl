{{- define "diloco.run" -}}
{{ .Values.run | default .Release.Name }}
{{- end }}

{{/* Keys are valid for one run only, so each run of a release has its own Secret. */}}
{{- define "diloco.secret" -}}
{{ .Values.keys.existingSecret | default (list .Release.Name (include "diloco.run" .) | uniq | join "-" | printf "%s-keys") }}
{{- end }}

{{- define "diloco.claim" -}}
{{ .Values.storage.existingClaim | default (print .Release.Name "-storage") }}
{{- end }}

{{- define "diloco.address" -}}
{{ .Values.hub.address | default (printf "tcp://%s-broker:%d" .Release.Name (int .Values.broker.service.port)) }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "diloco.labels" -}}
app.kubernetes.io/name: decoupled-diloco
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "diloco.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
labels: {{- include "diloco.labels" . | nindent 2 }}
{{- end }}

{{/* The start of a pod template, up to the common fields of its spec. Takes (list $ COMPONENT). */}}
{{- define "diloco.pod" -}}
{{- $values := (first .).Values }}
{{- $own := get $values (last .) }}
{{- $annotations := deepCopy $own.podAnnotations }}
{{- if and $values.metrics.enabled (has (last .) (list "broker" "syncer")) }}
{{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9551") }}
{{- end -}}
metadata:
  labels: {{- include "diloco.labels" . | nindent 4 }}
  annotations: {{ toJson $annotations }}
spec:
  enableServiceLinks: false
  automountServiceAccountToken: false
  # Otherwise the main process has PID 1, which ignores SIGTERM until it has installed a handler.
  shareProcessNamespace: true
  securityContext: {{ toJson $values.podSecurityContext }}
  imagePullSecrets: {{ toJson $values.imagePullSecrets }}
  {{- range $field := list "serviceAccountName" "terminationGracePeriodSeconds" "nodeSelector" "tolerations" "affinity" }}
  {{- with get $own $field }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end }}

{{/* The common fields of a container. Takes (list $ IMAGE). */}}
{{- define "diloco.container" -}}
image: {{ last . | quote }}
imagePullPolicy: {{ (first .).Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{- define "diloco.command" -}}
command: [diloco, --error-file, /dev/termination-log]
{{- end }}

{{/* A probe that sends a message through the broker and waits for a heartbeat of the run. */}}
{{- define "diloco.runProbe" -}}
exec: {command: [diloco, doctor, --quick, --require-run]}
periodSeconds: 15
timeoutSeconds: 15
{{- end }}

{{/* The volume with the Secret's entry NAME.key. Takes (list $ NAME). */}}
{{- define "diloco.keyVolume" -}}
name: key
secret:
  secretName: {{ include "diloco.secret" (first .) }}
  items: [{key: {{ last . }}.key, path: key}]
{{- end }}

{{/* The environment variables with which a container reaches the run's Redis. */}}
{{- define "diloco.redisVariables" -}}
- name: REDISCLI_AUTH
  valueFrom: {secretKeyRef: {name: {{ include "diloco.secret" . }}, key: redis-password}}
- name: DILOCO_REDIS
  value: {{ printf "redis://:$(REDISCLI_AUTH)@%s-redis:6379/0" .Release.Name | quote }}
{{- end }}

{{/* A string or number as an argument. toString would turn 1000000 into 1e+06. */}}
{{- define "diloco.word" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* A map of settings as options: {syncEvery: 50, excludeOutliers: false} gives --sync-every=50 and --no-exclude-outliers. */}}
{{- define "diloco.options" -}}
{{- range $name, $value := . }}
{{- if not (kindIs "bool" $value) }}
- {{ printf "--%s=%s" (kebabcase $name) (include "diloco.word" $value) | quote }}
{{- else if eq $name "excludeOutliers" }}
- --{{ ternary "" "no-" $value }}{{ kebabcase $name }}
{{- else if $value }}
- --{{ kebabcase $name }}
{{- end }}
{{- end }}
{{- end }}

{{- define "diloco.syncerOptions" -}}
{{- $settings := deepCopy .Values.settings }}
{{- if and .Values.learner.command (not (hasKey $settings "ownModel")) }}
{{- $settings = set $settings "ownModel" true }}
{{- end }}
{{- include "diloco.options" (set $settings "run" (include "diloco.run" .)) | trim }}
{{- end }}

{{/* The installed run's settings as JSON, or nothing if this release starts another run. */}}
{{- define "diloco.installedSettings" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-syncer") | dig "metadata" "annotations" dict }}
{{- if eq (get $installed "decoupled-diloco/run") (include "diloco.run" .) }}
{{- get $installed "decoupled-diloco/settings" }}
{{- end }}
{{- end }}
