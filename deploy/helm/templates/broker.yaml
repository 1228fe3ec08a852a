{{- if .Values.hub.enabled }}
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list . "broker") | nindent 2 }}
  annotations: {{ toJson .Values.broker.service.annotations }}
spec:
  type: {{ .Values.broker.service.type }}
  {{- if eq .Values.broker.service.type "LoadBalancer" }}
  # Keeps the clients' addresses, which the broker logs and uses to tell a flood from other connections.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "diloco.labels" (list . "broker") | nindent 4 }}
  ports:
    - name: tcp-broker
      port: {{ .Values.broker.service.port }}
      targetPort: broker
      {{- with .Values.broker.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "diloco.metadata" (list . "broker") | nindent 2 }}
spec:
  # Clients of different brokers cannot hear each other, so the Service must never have two ready pods.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "diloco.labels" (list . "broker") | nindent 6 }}
  template:
    {{- include "diloco.pod" (list . "broker") | nindent 4 }}
      containers:
        - name: broker
          {{- include "diloco.container" (list . .Values.image) | nindent 10 }}
          {{- include "diloco.command" . | nindent 10 }}
          args:
            - broker
            - --host=0.0.0.0
            - --keys=/keys
            {{- if or .Values.metrics.enabled .Values.metrics.podMonitor }}
            - --metrics-address=0.0.0.0:9551
            {{- end }}
          ports:
            - {name: broker, containerPort: 5550}
            {{- if or .Values.metrics.enabled .Values.metrics.podMonitor }}
            - {name: metrics, containerPort: 9551}
            {{- end }}
          resources: {{ toJson .Values.broker.resources }}
          startupProbe:
            tcpSocket: {port: broker}
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            exec: {command: [diloco, doctor, --quick]}
            periodSeconds: 30
            timeoutSeconds: 15
          env: [{name: DILOCO_KEY, value: /keys/grants/observer.key}]
          volumeMounts:
            - {name: keys, mountPath: /keys/broker.key, subPath: broker.key}
            # The whole Secret, so that grants which are added or removed later reach the running broker.
            - {name: keys, mountPath: /keys/grants}
      volumes:
        - {name: keys, secret: {secretName: {{ include "diloco.secret" . }}}}
{{- end }}
