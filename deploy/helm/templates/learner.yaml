{{- /* The part of the Job's spec that Kubernetes cannot change. */}}
{{- define "diloco.learnerSpec" -}}
{{- $learner := .Values.learner }}
{{- $resources := deepCopy $learner.resources }}
{{- with $learner.gpus }}
{{- $resources = merge $resources (dict "limits" (dict $learner.gpuResource .)) }}
{{- end -}}
# Each index has its own failure count and back-off, so one faulty node cannot stop the other learners.
completionMode: Indexed
backoffLimitPerIndex: {{ $learner.backoffLimit }}
podFailurePolicy:
  rules:
    # Evicted, preempted or deleted.
    - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}
    - {action: Ignore, onExitCodes: {containerName: learner, operator: In, values: [143]}}
    # A wrong setting, key or model, which every pod would share; or the hub was stopped with Ctrl-C.
    - {action: FailJob, onExitCodes: {containerName: learner, operator: In, values: [2, 9]}}
template:
  {{- include "diloco.pod" (list . "learner") | nindent 2 }}
    restartPolicy: Never
    containers:
      - name: learner
        {{- include "diloco.container" (list . ($learner.image | default .Values.image)) | nindent 8 }}
        {{- include "diloco.command" . | nindent 8 }}
        {{- if $learner.command }}
        args:
          - learner
          - --notice-seconds={{ sub $learner.terminationGracePeriodSeconds 5 }}
          - --
          {{- range $learner.command }}
          - {{ include "diloco.word" . | toJson }}
          {{- end }}
        {{- else }}
        args:
          - learner
          - --device={{ if not $learner.gpus }}cpu{{ else if hasPrefix "gpu.intel.com/" $learner.gpuResource }}xpu{{ else }}cuda{{ end }}
          - --notice-seconds={{ sub $learner.terminationGracePeriodSeconds 5 }}
          - --no-save-model # it would be deleted with the pod
          - --dir=/tmp
          {{- include "diloco.options" (pick .Values.settings "data") | nindent 10 }}
        {{- end }}
        envFrom: {{ toJson $learner.envFrom }}
        env:
          - name: DILOCO_BROKER
            value: {{ include "diloco.address" . }}
          - {name: DILOCO_KEY, value: /keys/key}
          - {name: DILOCO_VERBOSE, value: "1"}
          {{- with .Values.run }}
          - {name: DILOCO_RUN, value: {{ quote . }}}
          {{- end }}
          - name: DILOCO_THREADS
            valueFrom: {resourceFieldRef: {resource: requests.cpu}}
          - {name: TORCH_ELASTIC_SHUTDOWN_TIMEOUT, value: {{ quote $learner.terminationGracePeriodSeconds }}}
          # PyTorch needs both, and your image may have no account for this user ID.
          - {name: HOME, value: /tmp}
          - {name: USER, value: diloco}
          {{- range $learner.env }}
          - {{ toJson . }}
          {{- end }}
        resources: {{ toJson $resources }}
        readinessProbe: {{- include "diloco.runProbe" . | nindent 10 }}
        volumeMounts:
          - {name: tmp, mountPath: /tmp}
          - {name: shm, mountPath: /dev/shm}
          - {name: key, mountPath: /keys}
          {{- range $learner.volumeMounts }}
          - {{ toJson . }}
          {{- end }}
    volumes:
      - {name: tmp, emptyDir: {}}
      - {name: shm, emptyDir: {medium: Memory}} # NCCL and data loaders need more than the default 64 MiB
      - {{- include "diloco.keyVolume" (list . (ternary "owner" "learner" .Values.hub.enabled)) | nindent 8 }}
      {{- range $learner.volumes }}
      - {{ toJson . }}
      {{- end }}
{{- end }}

{{- /* A Job with no completions would complete at once, and could not be scaled up again. */}}
{{- if .Values.learner.replicas }}
{{- $spec := include "diloco.learnerSpec" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # A new name makes an upgrade replace the Job: after a change of the spec, or to continue a finished run.
  name: {{ .Release.Name }}-learner-{{ list (fromYaml $spec) .Values.settings.steps .Values.settings.epochs .Values.settings.maxTime | toJson | sha256sum | trunc 6 }}
  labels: {{- include "diloco.labels" (list . "learner") | nindent 4 }}
spec:
  parallelism: {{ .Values.learner.replicas }}
  completions: {{ .Values.learner.replicas }}
  {{- $spec | nindent 2 }}
{{- end }}
