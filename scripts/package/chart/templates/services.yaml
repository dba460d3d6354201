apiVersion: v1
kind: Service
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ include "dq.labels" . }}
spec:
  clusterIP: None
  # A pod is not ready until there is a leader, and the pods need each other's names to elect one.
  publishNotReadyAddresses: true
  selector: {{ include "dq.labels" . }}
  ports:
    - {name: dq, port: 9000}
    {{- if not .Values.embedded.enabled }}
    - {name: metrics, port: 9100}
    {{- end }}
{{- if include "dq.hasHttp" . }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "dq.name" . }}-http
  labels: {{ include "dq.labels" . }}
spec:
  type: {{ .Values.http.serviceType }}
  selector: {{ include "dq.labels" . }}
  ports:
    - {name: http, port: {{ .Values.http.port }}, targetPort: http}
{{- end }}
