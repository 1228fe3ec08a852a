{{- if and .Values.hub.enabled .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "diloco.metadata" (list . "metrics") | nindent 2 }}
    {{- range $name, $value := .Values.metrics.podMonitorLabels }}
    {{ $name }}: {{ $value | quote }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: decoupled-diloco
      app.kubernetes.io/instance: {{ .Release.Name }}
  podMetricsEndpoints: [{port: metrics}]
{{- end }}
