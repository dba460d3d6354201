apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "dq.name" . | quote }}
  labels: {{ include "dq.labels" . }}
spec:
  serviceName: {{ include "dq.name" . | quote }}
  replicas: {{ .Values.replicas }}
  # The default starts a pod only after the previous one is ready, but no pod becomes ready on its own.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "dq.labels" . }}
  template:
    metadata:
      labels: {{ merge (include "dq.labels" . | fromYaml) (.Values.podLabels | default dict) | toJson }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "dq.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ if include "dq.hasHttp" . }}40{{ else }}30{{ end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "dq.labels" . }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ include "dq.labels" . }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "dq.labels" . }}
          {{- end }}
      containers:
        - name: dq
          {{- include "dq.container" . | nindent 10 }}
          {{- if not .Values.embedded.enabled }}
          {{- /* Not the entry point, so that the image of an embedded service can run servers during a restore. */}}
          command: [/usr/bin/dq-server]
          args: [run]
          {{- else if .Values.embedded.command }}
          command: {{ toJson .Values.embedded.command }}
          {{- end }}
          env:
            {{- $own := printf "%s\n%s" (include "dq.env" .) (include "dq.nodeEnv" .) }}
            {{- include "dq.withEnv" (dict "root" . "own" $own) | nindent 12 }}
          ports:
            - {name: dq, containerPort: 9000}
            {{- if not .Values.embedded.enabled }}
            - {name: metrics, containerPort: 9100}
            {{- end }}
            {{- if include "dq.hasHttp" . }}
            - {name: http, containerPort: {{ .Values.http.port }}}
          # Requests keep arriving until every machine has learnt that the pod is leaving the Service.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
            {{- end }}
          {{- include "dq.probes" . | nindent 10 }}
          # By default, database pages use up to half of the memory limit.
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "dq.mounts" . | nindent 12 }}
            {{- if .Values.http.usersSecretName }}
            - {name: users, mountPath: /etc/dq/users, readOnly: true}
            {{- end }}
      volumes:
        {{- include "dq.volumes" . | nindent 8 }}
        {{- with .Values.http.usersSecretName }}
        - name: users
          secret: {secretName: {{ quote . }}}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
