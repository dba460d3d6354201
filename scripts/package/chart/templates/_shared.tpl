{{/* The one label of all objects, and the selector. It cannot change, because a StatefulSet's selector is immutable. */}}
{{- define "dq.labels" -}}
{app.kubernetes.io/name: {{ .Release.Name | quote }}}
{{- end }}

{{- define "dq.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{/* These three are empty if the feature is off. */}}
{{- define "dq.hasHttp" -}}
{{ if or .Values.http.enabled .Values.embedded.enabled }}true{{ end }}
{{- end }}

{{- define "dq.backupLocation" -}}
{{ if .Values.backup.claimName }}/backup{{ else }}{{ .Values.backup.url }}{{ end }}
{{- end }}

{{- define "dq.tlsSecret" -}}
{{ if .Values.tls.enabled }}{{ .Values.tls.secretName | default (printf "%s-tls" .Release.Name) }}{{ end }}
{{- end }}

{{/* The names by which clients reach the Service for HTTP, separated by commas, in the namespace that is given with the context. */}}
{{- define "dq.httpNames" -}}
{{- $names := list }}
{{- range list "" ".NS" ".NS.svc" ".NS.svc.cluster.local" }}
  {{- $names = append $names (printf "%s-http%s" $.root.Release.Name (replace "NS" $.namespace .)) }}
{{- end }}
{{- concat $names .root.Values.http.names | join "," }}
{{- end }}

{{/* An embedded service has one port for its own routes, the probes and the metrics. */}}
{{- define "dq.metricsPort" -}}
{{ if .Values.embedded.enabled }}http{{ else }}metrics{{ end }}
{{- end }}

{{/* The rest is what the nodes' pods have in common with the pod that restores a backup. */}}
{{- define "dq.pod" -}}
automountServiceAccountToken: false
# Variables for other Services could be mistaken for options, which also start with DQ_.
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "dq.container" -}}
image: {{ include "dq.image" . }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- with .Values.backup.secretName }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "dq.env" -}}
- name: NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
# For commands such as `dq-server status`.
- {name: DQ_SERVER, value: "{{ .Release.Name }}.$(NAMESPACE).svc:9000"}
{{- if .Values.tls.enabled }}
- {name: DQ_TLS_CERT, value: /etc/dq/tls/tls.crt}
- {name: DQ_TLS_KEY, value: /etc/dq/tls/tls.key}
- {name: DQ_TLS_CA, value: /etc/dq/{{ if .Values.tls.caSecretName }}ca{{ else }}tls{{ end }}/ca.crt}
{{- else }}
- {name: DQ_SECRET_FILE, value: /etc/dq/secret/secret}
{{- end }}
{{- if .Values.insecure }}
- {name: DQ_INSECURE, value: "true"}
{{- end }}
{{- end }}

{{- define "dq.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.tls.enabled }}
- {name: tls, mountPath: /etc/dq/tls, readOnly: true}
{{- else }}
- {name: secret, mountPath: /etc/dq/secret, readOnly: true}
{{- end }}
{{- if .Values.tls.caSecretName }}
- {name: ca, mountPath: /etc/dq/ca, readOnly: true}
{{- end }}
{{- if .Values.backup.claimName }}
- {name: backup, mountPath: /backup}
{{- end }}
{{- end }}

{{- define "dq.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with include "dq.tlsSecret" . }}
- name: tls
  secret: {secretName: {{ quote . }}}
{{- else }}
- name: secret
  # 0440, with the group in fsGroup. dq refuses a secret that all users can read.
  secret: {secretName: {{ .Values.secretName | default (printf "%s-secret" .Release.Name) | quote }}, defaultMode: 288}
{{- end }}
{{- with .Values.tls.caSecretName }}
- name: ca
  secret: {secretName: {{ quote . }}}
{{- end }}
{{- with .Values.backup.claimName }}
- name: backup
  persistentVolumeClaim: {claimName: {{ quote . }}}
{{- end }}
{{- end }}
