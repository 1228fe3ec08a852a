{{- if .Values.hub.enabled }}
apiVersion: v1
kind: Service
metadata: {{- include "diloco.metadata" (list . "redis") | nindent 2 }}
spec:
  selector: {{- include "diloco.labels" (list . "redis") | nindent 4 }}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "diloco.metadata" (list . "redis") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "diloco.labels" (list . "redis") | nindent 6 }}
  template:
    {{- include "diloco.pod" (list . "redis") | nindent 4 }}
      containers:
        - name: redis
          {{- include "diloco.container" (list . .Values.redis.image) | nindent 10 }}
          # Redis needs no volume: the syncer rewrites its view of the run every second.
          command: [redis-server, --save, "", --protected-mode, "no"]
          args: [--requirepass, $(REDISCLI_AUTH)]
          env:
            - name: REDISCLI_AUTH
              valueFrom: {secretKeyRef: {name: {{ include "diloco.secret" . }}, key: redis-password}}
          resources: {{ toJson .Values.redis.resources }}
          readinessProbe:
            tcpSocket: {port: 6379}
            periodSeconds: 2
{{- end }}
