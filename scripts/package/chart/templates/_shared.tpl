{{/*
The name of the StatefulSet, and the beginning of all others. A dependency has no default: the release's name is the application's
too, and any other would give a release that already has that name a new, empty cluster.
*/}}
{{- define "dq.name" -}}
{{- if not (or .Values.fullnameOverride .Chart.IsRoot) }}
  {{- fail (printf "as a dependency, dq needs a name of its own: set %s.fullnameOverride to %s-dq, or to %s if this release already runs dq" .Chart.Name .Release.Name .Release.Name) }}
{{- end }}
{{- .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The one label of all objects, and the selector. It cannot change, because a StatefulSet's selector is immutable. */}}
{{- define "dq.labels" -}}
{app.kubernetes.io/name: {{ include "dq.name" . | quote }}}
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
{{ if .Values.tls.enabled }}{{ .Values.tls.secretName | default (printf "%s-tls" (include "dq.name" .)) }}{{ end }}
{{- end }}

{{/* The names by which clients reach the Service for HTTP, separated by commas, in the namespace that is given with the context. */}}
{{- define "dq.httpNames" -}}
{{- $names := list }}
{{- range list "" ".NS" ".NS.svc" ".NS.svc.cluster.local" }}
  {{- $names = append $names (printf "%s-http%s" (include "dq.name" $.root) (replace "NS" $.namespace .)) }}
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
- {name: DQ_SERVER, value: "{{ include "dq.name" . }}.$(NAMESPACE).svc:9000"}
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

{{/* A container's variables: the chart's `own`, as YAML, and those in `env`. Kubernetes refuses a name that occurs twice. */}}
{{- define "dq.withEnv" -}}
{{- $given := .root.Values.env | default list }}
{{- $isGiven := dict }}
{{- range $given }}
  {{- $_ := set $isGiven .name (hasPrefix "DQ_" .name) }}
{{- end }}
{{- $kept := list }}
{{- range fromYamlArray .own }}
  {{- if not (get $isGiven .name) }}
    {{- $kept = append $kept . }}
  {{- end }}
{{- end }}
{{- concat $kept $given | toYaml }}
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
- {name: backup, mountPath: /backup{{ with .Values.backup.directory }}, subPath: {{ quote . }}{{ end }}}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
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
  secret: {secretName: {{ .Values.secretName | default (printf "%s-secret" (include "dq.name" .)) | quote }}, defaultMode: 288}
{{- end }}
{{- with .Values.tls.caSecretName }}
- name: ca
  secret: {secretName: {{ quote . }}}
{{- end }}
{{- with .Values.backup.claimName }}
- name: backup
  persistentVolumeClaim: {claimName: {{ quote . }}}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
