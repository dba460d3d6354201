# Values for dq's Helm chart, scripts/package/chart. See docs/CONTAINERS.md.
image:
  repository: registry.example/notes
  tag: 0.1.0
embedded:
  enabled: true
http:
  port: 8000
resources:
  requests: {cpu: 100m, memory: 512Mi}
  limits: {memory: 512Mi}
