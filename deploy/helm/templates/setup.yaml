{{- /*
A hook that checks the settings of a new run, and creates its keys unless they exist. Helm cannot generate CURVE keys,
and a Secret that Helm does not own survives upgrades and rollbacks.
*/}}
{{- if .Values.hub.enabled }}
{{- $hasKeys := or .Values.keys.existingSecret (lookup "v1" "Secret" .Release.Namespace (include "diloco.secret" .)) }}
{{- $createsKeys := not $hasKeys }}
{{- /* The check cannot see the storage in which --init RUN@STEP looks. The syncer reports those errors. */}}
{{- $checks := and .Release.IsInstall (not (contains "@" (.Values.settings.init | default ""))) }}
{{- $name := print .Release.Name "-setup" }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- if $createsKeys }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "diloco.metadata" (list . "setup") | nindent 2 }}
  annotations: {{ toJson $hook }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "diloco.metadata" (list . "setup") | nindent 2 }}
  annotations: {{ toJson $hook }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "diloco.metadata" (list . "setup") | nindent 2 }}
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
{{- if or $createsKeys $checks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "diloco.metadata" (list . "setup") | nindent 2 }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed") $hook | toJson }}
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 3600 # `helm uninstall` does not remove a failed hook
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template:
    metadata:
      labels: {{- include "diloco.labels" (list . "setup") | nindent 8 }}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.syncer.nodeSelector }}
      tolerations: {{ toJson .Values.syncer.tolerations }}
      automountServiceAccountToken: {{ $createsKeys }}
      {{- if $createsKeys }}
      serviceAccountName: {{ $name }}
      {{- end }}
      containers:
        {{- if $createsKeys }}
        - name: keys
          {{- include "diloco.container" (list . .Values.image) | nindent 10 }}
          {{- include "diloco.command" . | nindent 10 }}
          args: [keys, secret, {{ include "diloco.secret" . }}, --run, {{ include "diloco.run" . | quote }}, --create]
          resources: {{ toJson .Values.broker.resources }}
        {{- end }}
        {{- /* During an upgrade, the running syncer may hold these volumes. */}}
        {{- if $checks }}
        - name: check
          {{- include "diloco.container" (list . .Values.image) | nindent 10 }}
          {{- include "diloco.command" . | nindent 10 }}
          args:
            - syncer
            - --check
            {{- include "diloco.syncerOptions" . | nindent 12 }}
          env: {{ toJson .Values.syncer.env }}
          envFrom: {{ toJson .Values.syncer.envFrom }}
          volumeMounts: {{ toJson .Values.syncer.volumeMounts }}
          resources: {{ toJson .Values.syncer.resources }}
      volumes: {{ toJson .Values.syncer.volumes }}
        {{- end }}
{{- end }}
{{- end }}
