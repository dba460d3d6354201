{{/* The variables that configure a node, in a server or in a service that embeds it. */}}
{{- define "dq.nodeEnv" -}}
{{- $name := include "dq.name" . }}
{{- $peers := list }}
{{- range until (int (min 3 (.Values.replicas | default 3))) }}
  {{- $peers = append $peers (printf "%s-%d.%s.$(NAMESPACE).svc:9000" $name . $name) }}
{{- end -}}
- name: POD
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- {name: DQ_ADDRESS, value: "$(POD).{{ $name }}.$(NAMESPACE).svc:9000"}
# Further pods join through these, so that scaling restarts none.
- name: DQ_PEERS
  value: {{ join "," $peers }}
- {name: DQ_BIND, value: "{{ .Values.listen }}:9000"}
# A subdirectory, because the root of a volume may contain lost+found.
- {name: DQ_DIR, value: /data/dq}
{{- if not .Values.embedded.enabled }}
- {name: DQ_METRICS, value: "{{ .Values.listen }}:9100"}
- {name: DQ_LOG_FORMAT, value: json}
{{- end }}

{{- if include "dq.hasHttp" . }}
- {name: DQ_HTTP, value: "{{ .Values.listen }}:{{ .Values.http.port }}"}
{{- if not .Values.embedded.enabled }}
- {name: DQ_HTTP_NAME, value: {{ include "dq.httpNames" (dict "root" . "namespace" "$(NAMESPACE)") | quote }}}
{{- end }}
{{- if .Values.http.anonymousSql }}
- {name: DQ_HTTP_SQL, value: "on"}
{{- end }}
{{- if .Values.http.usersSecretName }}
- {name: DQ_HTTP_AUTH, value: /etc/dq/users/users.json}
{{- if .Values.http.passwordsWithoutTls }}
- {name: DQ_HTTP_AUTH_WITHOUT_TLS, value: "true"}
{{- end }}
{{- end }}
{{- end }}

{{- with include "dq.backupLocation" . }}
- {name: DQ_BACKUP_TO, value: {{ quote . }}}
{{- with $.Values.backup }}
- {name: DQ_BACKUP_EVERY, value: {{ quote .every }}}
{{- with .keep }}
- {name: DQ_BACKUP_KEEP, value: {{ int . | quote }}}
{{- end }}
{{- /* YAML reads a bare `off` as false. */}}
- {name: DQ_BACKUP_CHANGES_EVERY, value: {{ toString (ternary "1s" .changesEvery (kindIs "invalid" .changesEvery)) | replace "false" "off" | quote }}}
{{- if .compress }}
- {name: DQ_BACKUP_COMPRESS, value: "true"}
{{- end }}
{{- with .encryptTo }}
- {name: DQ_BACKUP_ENCRYPT_TO, value: {{ join "," . | quote }}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "dq.probes" -}}
{{- $port := include "dq.metricsPort" . -}}
# Allows an hour to load a large snapshot.
startupProbe:
  {{- if .Values.embedded.enabled }}
  httpGet: {port: http, path: {{ quote .Values.probes.liveness }}}
  {{- else }}
  exec: {command: [/usr/bin/dq-server, health]}
  {{- end }}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 720
# Passes without a leader, because a restart would not bring one back, and when clients hold every connection.
livenessProbe:
  httpGet: {port: {{ $port }}, path: {{ quote .Values.probes.liveness }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
# Passes once the node has caught up, which a drain waits for. A rolling update waits only for the pods that it
# has replaced, and ignores the disruption budget, so start one only while all pods are ready.
readinessProbe:
  {{- /* With `noleader`, a server whose disk is full keeps serving reads. `sync` still needs a leader. */}}
  {{- $default := ternary "/readyz" "/readyz?sync&noleader&timeout=3s" .Values.embedded.enabled }}
  httpGet: {port: {{ $port }}, path: {{ .Values.probes.readiness | default $default | quote }}}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}
