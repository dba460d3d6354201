{{- if and .Values.restore.enabled (or .Chart.IsRoot .Release.IsInstall) }}
{{- /* `env` may include settings for S3. */}}
{{- $env := include "dq.withEnv" (dict "root" . "own" (include "dq.env" .)) }}
{{- $from := .Values.restore.from | default "" }}
{{- $source := splitn "/" 2 $from }}
{{- $claim := ternary "" $source._0 (hasPrefix "s3://" $from) }}
{{- /* A pod cannot have two volumes for one claim. */}}
{{- $volume := ternary "backup" "source" (eq $claim (.Values.backup.claimName | default "")) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "dq.name" . }}-restore
  labels: {{ include "dq.labels" . }}
  annotations:
    {{- if .Chart.IsRoot }}
    # `helm install` waits for this Job, and an upgrade does not repeat it.
    helm.sh/hook: post-install
    {{- else }}
    # A hook would wait for the application, which is not ready before the restore. A Job cannot be changed, only replaced.
    argocd.argoproj.io/sync-options: Force=true,Replace=true
    {{- end }}
spec:
  # A repeat goes on where the last attempt has ended, and overwrites nothing.
  backoffLimit: 4
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- $client := dict (printf "%s-client" (include "dq.name" .)) "true" }}
      labels: {{ merge $client (omit (.Values.podLabels | default dict) "app.kubernetes.io/name") | toJson }}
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
            {{- if $from }}
            - --once
            - {{ ternary $from "/source" (empty $claim) | quote }}
            {{- else }}
            - --take-over
            - {{ include "dq.backupLocation" . | quote }}
            {{- end }}
          env:
            {{- $env | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "dq.mounts" . | nindent 12 }}
            {{- if $claim }}
            - {name: {{ $volume }}, mountPath: /source, readOnly: true{{ with $source._1 }}, subPath: {{ quote . }}{{ end }}}
            {{- end }}
            {{- if .Values.restore.identitySecretName }}
            - {name: identity, mountPath: /etc/dq/identity, readOnly: true}
            {{- end }}
      volumes:
        {{- include "dq.volumes" . | nindent 8 }}
        {{- if and $claim (eq $volume "source") }}
        - name: source
          persistentVolumeClaim: {claimName: {{ quote $claim }}, readOnly: true}
        {{- end }}
        {{- with .Values.restore.identitySecretName }}
        - name: identity
          secret: {secretName: {{ quote . }}}
        {{- end }}
{{- /* Only Helm itself can look something up. A tool that renders the chart would see the same object twice. */}}
{{- if and .Chart.IsRoot (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}
---
# Helm does not delete hooks with their release. So this Job takes the other one's place, runs no pod, and is deleted.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "dq.name" . }}-restore
  labels: {{ include "dq.labels" . }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  completions: 0
  template:
    spec:
      {{- include "dq.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: none
          {{- include "dq.container" . | nindent 10 }}
{{- end }}
{{- else if .Values.restore.enabled }}
{{- $job := lookup "batch/v1" "Job" .Release.Namespace (printf "%s-restore" (include "dq.name" .)) }}
{{- if and $job (not $job.status.succeeded) }}
# An upgrade of the application would delete this Job before it has finished. It cannot be changed, so it stays as it is.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job.metadata.name }}
  labels: {{ include "dq.labels" . }}
spec: {{ toJson $job.spec }}
{{- end }}
{{- end }}
