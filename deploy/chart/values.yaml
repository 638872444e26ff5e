image:
  repository: kvstore
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent

# Members. A new one joins by itself, and gets a vote once it has all data. Odd numbers are best.
replicas: 3

storage:
  size: 10Gi # five times the quota
  className: "" # default: the cluster's; it must honour fsync

resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

# Any setting of docs/reference/settings.md, such as auto-compaction-retention: 1h
settings: {}

# A Secret whose keys are variables: KVCTL_USER=name:password for backups where clients log in, KVSTORE_JOIN_TOKEN.
secret: ""

tls:
  issuer: "" # an issuer of cert-manager; without one there is no TLS
  issuerKind: Issuer # or ClusterIssuer
  clientCertificates: false # whether clients must show one, too

backup:
  schedule: "0 3 * * *" # "": none
  keep: 30
  size: 10Gi

# Name of a backup that the first member begins with, if it has no data. deploy/README.md says how to restore.
restore: ""

# Alerts, a board and a scrape job, for the operator of Prometheus and the sidecar of Grafana.
monitoring: false
