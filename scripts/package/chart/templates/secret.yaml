{{- if not (or .Values.tls.enabled .Values.secretName) }}
{{- $name := printf "%s-secret" (include "dq.name" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  labels: {{ include "dq.labels" . }}
  annotations:
    # Like the claims, so that a new installation has the same secret as the applications.
    helm.sh/resource-policy: keep
# `helm template` cannot look the old value up. Applying its new one then fails, instead of splitting the cluster.
immutable: true
data:
  secret: {{ dig "data" "secret" (randBytes 32 | sha256sum | b64enc) (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- end }}
