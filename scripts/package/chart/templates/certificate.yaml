{{- with .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "dq.name" $ | quote }}
  labels: {{ include "dq.labels" $ }}
spec:
  secretName: {{ include "dq.tlsSecret" $ }}
  issuerRef: {{ toJson . }}
  # A node is both a server and a client of the others.
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  dnsNames:
    # All certificates of a cluster begin with the same name. This is the one that `dq-server cert` uses.
    - dq
    - "*.{{ include "dq.name" $ }}.{{ $.Release.Namespace }}.svc"
    {{- if $.Values.http.enabled }}
    {{- range include "dq.httpNames" (dict "root" $ "namespace" $.Release.Namespace) | splitList "," }}
    - {{ quote . }}
    {{- end }}
    {{- end }}
{{- end }}
