{{- if .Values.restore.enabled }}
{{- /* `env` may include settings for S3. */}}
{{- $env := include "dq.withEnv" (dict "root" . "own" (include "dq.env" .)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "dq.name" . }}-restore
  labels: {{ include "dq.labels" . }}
  annotations:
    # `helm install` waits for this Job, and an upgrade does not repeat it.
    helm.sh/hook: post-install
spec:
  # A repeat overwrites nothing, because `restore` refuses databases that have tables.
  backoffLimit: 4
  template:
    metadata:
      {{- $client := dict (printf "%s-client" (include "dq.name" .)) "true" }}
      labels: {{ merge $client (.Values.podLabels | default dict) | toJson }}
    spec:
      {{- include "dq.pod" . | nindent 6 }}
      restartPolicy: Never
      initContainers:
        - name: wait
          {{- include "dq.container" . | nindent 10 }}
          command: [/usr/bin/dq-server, status, --wait, 10m]
          env:
            {{- $env | nindent 12 }}
          volumeMounts:
            {{- include "dq.mounts" . | nindent 12 }}
      containers:
        - name: restore
          {{- include "dq.container" . | nindent 10 }}
          command: [/usr/bin/dq-server, restore]
          args:
            - {{ with .Values.restore.at }}{{ printf "--at=%s" . | quote }}{{ else }}--latest{{ end }}
            {{- if .Values.restore.identitySecretName }}
            - --identity=/etc/dq/identity/backup.key
            {{- end }}
            - --take-over
            - {{ include "dq.backupLocation" . | quote }}
          env:
            {{- $env | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "dq.mounts" . | nindent 12 }}
            {{- if .Values.restore.identitySecretName }}
            - {name: identity, mountPath: /etc/dq/identity, readOnly: true}
            {{- end }}
      volumes:
        {{- include "dq.volumes" . | nindent 8 }}
        {{- with .Values.restore.identitySecretName }}
        - name: identity
          secret: {secretName: {{ quote . }}}
        {{- end }}
{{- end }}
