apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ include "dq.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "dq.labels" . }}
{{- if .Values.networkPolicy }}
{{- /* A server's HTTP port is open to all pods only if it authenticates its clients. */}}
{{- $isHttpOpen := or .Values.embedded.enabled .Values.http.usersSecretName (not .Values.insecure) }}
---
# A second barrier, besides the credentials. Not every network plugin enforces it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ include "dq.labels" . }}
spec:
  podSelector:
    matchLabels: {{ include "dq.labels" . }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 9000
        {{- if and .Values.http.enabled (not $isHttpOpen) }}
        - port: {{ .Values.http.port }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{ include "dq.labels" . }}
        - podSelector:
            matchLabels: { {{- include "dq.name" . }}-client: "true"}
        {{- range .Values.clientNamespaces }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
          podSelector:
            matchLabels: { {{- include "dq.name" $ }}-client: "true"}
        {{- end }}
    {{- if not .Values.embedded.enabled }}
    - ports: [{port: 9100}]
    {{- end }}
    {{- if and (include "dq.hasHttp" .) $isHttpOpen }}
    - ports: [{port: {{ .Values.http.port }}}]
    {{- end }}
{{- end }}
