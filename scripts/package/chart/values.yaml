# docs/CONTAINERS.md explains how to use these.

# NAME, the name of the StatefulSet and of its Service. Default: the release's name. A dependency needs one. Another name is another cluster.
fullnameOverride: ""

image:
  repository: registry.example/dq
  # Default: the chart's version.
  tag: ""
  # Default: Always for the tag `latest`, and otherwise IfNotPresent.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# Three pods survive the loss of one. Further ones are standbys, which can replace a voter.
replicas: 3
# Confirms, for a step from three or more pods to one or two, that the other members have been removed.
membersRemoved: false

# Kubernetes does not let an upgrade change these.
storage:
  size: 10Gi
  # Default: the cluster's default class.
  className: ""

# By default, database pages use up to half of the memory limit.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# Variables, as in a container's `env`, which override the chart's own. Each option of `dq-server run` has one: --busy-timeout-ms
# is DQ_BUSY_TIMEOUT_MS.
env: []
# Further `volumes` of a pod and `volumeMounts` of its container, such as for the file in AWS_CA_BUNDLE.
extraVolumes: []
extraVolumeMounts: []

# The address that the pods listen on. With IPv6, use "[::]".
listen: 0.0.0.0

# A Secret with the cluster's secret under the key `secret`. Default: the chart generates the Secret NAME-secret, which cannot
# change. Name your own for a rotation, and with `helm template` or Argo CD, which would draw a new value each time.
secretName: ""
# Also admit connections without credentials. A cluster that has none yet needs this for one upgrade.
insecure: false

# Certificates in place of the secret. They need exactly one of the two sources.
tls:
  enabled: false
  # A Secret with a node's certificate, under the keys tls.crt, tls.key and ca.crt. All pods share it.
  secretName: ""
  # A Secret whose ca.crt replaces that of the certificate's Secret, such as a bundle from trust-manager.
  caSecretName: ""
  certManager:
    # An issuer that signs for this cluster only, such as {name: dq-ca, kind: Issuer}. Its Secrets must include ca.crt.
    # Anyone with a server certificate from it can act as a node. Client certificates need `dq` as their first DNS name, and only
    # the usage `client auth`. A CA that is itself a Certificate gets a new key at each renewal, which locks out every older
    # certificate: give it `duration: 87600h` and `rotationPolicy: Never`, or set `caSecretName` to a bundle with both CAs. Set
    # that for an intermediate issuer too, since cert-manager would make the nodes trust its root.
    issuerRef: {}

# Setting either `url` or `claimName` turns on continuous backups.
backup:
  # s3://BUCKET/PREFIX
  url: ""
  # A volume claim that all pods can mount at once (ReadWriteMany).
  claimName: ""
  # A directory on that claim, so that several releases can share it.
  directory: ""
  # A Secret whose keys become variables, such as AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  every: 1d
  # Default: 7, or more if an earlier release has kept more in this location.
  keep: null
  # With "off", only full backups are made.
  changesEvery: 1s
  compress: false
  # Public keys from `age-keygen`.
  encryptTo: []

# Makes `helm install` load the new cluster from the location under `backup`, and take that location over. An upgrade
# ignores this, and a repeat by Argo CD changes nothing. Helm waits for a dependency's restore only with --wait --wait-for-jobs.
restore:
  enabled: false
  # Another location, which is only read: s3://BUCKET/PREFIX, or CLAIM or CLAIM/DIRECTORY for a volume claim.
  from: ""
  # A time such as 2026-12-29T14:03:07Z. Default: the latest state.
  at: ""
  # For encrypted backups, a Secret with the file from `age-keygen` under the key backup.key.
  identitySecretName: ""

# The Service NAME-http, which leads to the pods that are ready. An embedded service always has it.
http:
  enabled: false
  port: 4001
  serviceType: ClusterIP
  # The rest is for dq's servers only.
  # Accept SQL from clients that have neither a certificate nor a password. It needs `insecure`.
  anonymousSql: false
  # A Secret with the file for --http-auth, under the key users.json. Browsers need it, and an Ingress in front.
  usersSecretName: ""
  # Accept them over plain HTTP too, as from an Ingress that ends TLS. It has no effect with `tls`.
  passwordsWithoutTls: false
  # Host names that lead to the Service, besides its own. Without TLS, a node refuses requests for any other name.
  names: []

# Objects for the Prometheus operator.
metrics:
  podMonitor: false
  # The rules in alerts.yml. They cover every cluster that a Prometheus scrapes, so one release with them is enough.
  alerts: false
  # Labels by which your Prometheus selects these objects.
  labels: {}

# Run the image's own program, a service that embeds dq, instead of `dq-server run`.
embedded:
  enabled: false
  # Default: the image's entry point.
  command: []
  # Confirms that the service reads DQ_BACKUP_TO, and backs itself up there.
  backsUp: false

probes:
  liveness: /livez
  # Default: /readyz for an embedded service. A server also has to have caught up, which a spare never has.
  readiness: ""

# With `preferred`, pods get machines of their own where possible. With `required`, a pod stays pending until it gets one, even if
# its volume is on a machine that has another pod. In both cases, they are spread over zones where possible.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
podLabels: {}
podAnnotations: {}
# For a role that gives access to S3.
serviceAccountName: ""

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Admit only the cluster's own pods, and those with the label NAME-client: "true", to the nodes' port.
networkPolicy: true
# Other namespaces whose pods with that label are admitted too.
clientNamespaces: []
