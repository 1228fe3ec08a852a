{{- if and .Values.hub.enabled .Values.dashboard.enabled }}
{{- $dashboard := .Values.dashboard }}
{{- if $dashboard.tokenSecret }}
apiVersion: v1
kind: Service
metadata: {{- include "diloco.metadata" (list . "dashboard") | nindent 2 }}
spec:
  selector: {{- include "diloco.labels" (list . "dashboard") | nindent 4 }}
  ports: [{name: http, port: 8550}]
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "diloco.metadata" (list . "dashboard") | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "diloco.labels" (list . "dashboard") | nindent 6 }}
  template:
    {{- include "diloco.pod" (list . "dashboard") | nindent 4 }}
      containers:
        - name: dashboard
          {{- include "diloco.container" (list . .Values.image) | nindent 10 }}
          {{- include "diloco.command" . | nindent 10 }}
          # `kubectl port-forward` reaches the pod's loopback address, and other pods do not.
          args:
            - dashboard
            - {{ include "diloco.run" . | quote }}
            - --port=8550
            {{- if $dashboard.tokenSecret }}
            - --host=0.0.0.0
            {{- range concat (list (print .Release.Name "-dashboard")) $dashboard.hosts }}
            - {{ print "--allow-host=" . | quote }}
            {{- end }}
            {{- end }}
          workingDir: /tmp
          env:
            {{- include "diloco.redisVariables" . | nindent 12 }}
            {{- with $dashboard.tokenSecret }}
            - name: DILOCO_DASHBOARD_TOKEN
              valueFrom: {secretKeyRef: {name: {{ . }}, key: token}}
            {{- end }}
          resources: {{ toJson $dashboard.resources }}
          {{- if $dashboard.tokenSecret }}
          readinessProbe:
            tcpSocket: {port: 8550}
          {{- end }}
{{- end }}
