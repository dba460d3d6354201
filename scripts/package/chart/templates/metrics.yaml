{{- $labels := merge (dict "app.kubernetes.io/name" (include "dq.name" .)) .Values.metrics.labels }}
{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{ include "dq.labels" . }}
  podMetricsEndpoints:
    - port: {{ include "dq.metricsPort" . }}
      relabelings:
        # The alerts expect one job for each cluster, named dq-SOMETHING, and instances that keep their names when they restart.
        - {targetLabel: job, replacement: dq-{{ .Release.Namespace }}-{{ include "dq.name" . }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.metrics.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
