{{- /* Refuses values that cannot work, or that would silently do nothing. values.schema.json checks their names and types. */ -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" (include "dq.name" .)) }}
  {{- fail "the release's name, or fullnameOverride, becomes a host name: begin it with a letter, and use at most 52 letters, digits and hyphens" }}
{{- end }}

{{- with .Values }}
{{- $issuer := .tls.certManager.issuerRef }}
{{- if and .tls.enabled (not (or .tls.secretName $issuer)) }}
  {{- fail "TLS has no source of certificates: set tls.secretName or tls.certManager.issuerRef" }}
{{- else if and .tls.secretName $issuer }}
  {{- fail "TLS has two sources of certificates: set only one of tls.secretName and tls.certManager.issuerRef" }}
{{- else if and (not .tls.enabled) (or .tls.secretName .tls.caSecretName $issuer) }}
  {{- fail "the certificates would not be used: set tls.enabled" }}
{{- else if and $issuer (not $issuer.name) }}
  {{- fail "tls.certManager.issuerRef needs the issuer's name" }}
{{- else if and .tls.enabled .secretName }}
  {{- fail "the certificates replace the secret: set only one of tls.enabled and secretName" }}
{{- end }}

{{- /* A pod with credentials could not reach the pods that are still running without. */}}
{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace (include "dq.name" $) }}
{{- if and $running $running.spec.replicas (not .insecure) (not (regexMatch "DQ_(SECRET|TLS_CERT)" (toJson $running.spec.template))) }}
  {{- fail "the running cluster has no credentials: upgrade with insecure=true, give the applications the Secret, and then upgrade with insecure=false" }}
{{- end }}

{{- $other := ternary "/etc/dq/secret" "/etc/dq/tls" .tls.enabled }}
{{- if and $running $running.spec.replicas .replicas (contains (printf "\"mountPath\":%q" $other) (toJson $running.spec.template)) }}
  {{- fail "pods with the secret and pods with certificates cannot reach each other: upgrade with replicas=0 first" }}
{{- end }}

{{- if and $running (ge (int $running.spec.replicas) 3) (has (int .replicas) (list 1 2)) (not .membersRemoved) }}
  {{- fail "the pods that would stop are voters: remove them with `dq-server member remove`, and then set membersRemoved=true" }}
{{- end }}

{{- $location := include "dq.backupLocation" $ }}
{{- if and .backup.url .backup.claimName }}
  {{- fail "backups have two locations: set only one of backup.url and backup.claimName" }}
{{- else if and .backup.directory (not .backup.claimName) }}
  {{- fail "backup.directory is a directory on a claim: set backup.claimName, or put the prefix into backup.url" }}
{{- else if and (not $location) (or .backup.encryptTo .backup.compress (and (not .restore.from) (or .restore.enabled .backup.secretName))) }}
  {{- fail "backups have no location: set backup.url or backup.claimName" }}
{{- else if and (not .restore.enabled) (or .restore.from .restore.at .restore.identitySecretName) }}
  {{- fail "nothing would be restored: set restore.enabled" }}
{{- else if and .restore.from (eq (trimSuffix "/" .restore.from) (.backup.url | default (printf "%s/%s" .backup.claimName .backup.directory) | trimSuffix "/")) }}
  {{- fail "restore.from is where this release would back up to: give the release another location, or leave out restore.from to take this one over" }}
{{- else if and .restore.enabled $.Release.IsInstall .backup.encryptTo (not .restore.from) (not .restore.identitySecretName) }}
  {{- fail "encrypted backups need their key: set restore.identitySecretName, or add backup.encryptTo after the restore" }}
{{- else if and .restore.enabled $.Release.IsInstall (not .replicas) }}
  {{- fail "a restore needs a running cluster: set replicas to 1 or more" }}
{{- end }}

{{- range .env }}
  {{- if and (eq .name "DQ_BACKUP_TO") $.Values.restore.enabled (not $.Values.restore.from) }}
    {{- fail "the restore would take over another location than DQ_BACKUP_TO: use backup.url or backup.directory instead of that variable" }}
  {{- end }}
{{- end }}

{{- $hasServerOptions := or .http.anonymousSql .http.usersSecretName .http.names }}
{{- if .embedded.enabled }}
  {{- if and .restore.enabled $.Release.IsInstall }}
    {{- fail "the service would write before the restore: install with embedded.enabled=false, and then upgrade with embedded.enabled=true" }}
  {{- else if and $location (not .embedded.backsUp) }}
    {{- fail "an embedded service makes its own backups: if it reads DQ_BACKUP_TO, set embedded.backsUp" }}
  {{- else if $hasServerOptions }}
    {{- fail "http.anonymousSql, http.usersSecretName and http.names are for dq's servers, not for an embedded service" }}
  {{- end }}
{{- else if and $hasServerOptions (not .http.enabled) }}
  {{- fail "HTTP is off, so its settings would not be used: set http.enabled" }}
{{- else if and .http.anonymousSql (or .tls.enabled .http.usersSecretName) }}
  {{- fail "with TLS or passwords, no client is anonymous: leave out http.anonymousSql" }}
{{- else if and .http.anonymousSql (not .insecure) }}
  {{- fail "http.anonymousSql opens every database to whoever reaches the Service: set insecure too" }}
{{- end }}
{{- if and (include "dq.hasHttp" $) (has (int .http.port) (ternary (list 9000) (list 9000 9100) .embedded.enabled)) }}
  {{- fail "http.port is taken: the nodes use 9000, and a server's metrics 9100" }}
{{- end }}

{{- if and (gt (int .replicas) 6) (not .probes.readiness) }}
  {{- fail "pods beyond the sixth are spares, which hold no data and would never be ready: use fewer replicas, or set probes.readiness" }}
{{- end }}
{{- if and .metrics.alerts (not .metrics.podMonitor) }}
  {{- fail "the alerts need the metrics: set metrics.podMonitor" }}
{{- end }}
{{- end }}
