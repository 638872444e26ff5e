image:
  repository: kvstore
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent

# Number of members; prefer an odd number. A new member joins automatically and becomes a voter once it has all data.
# Members beyond the setting voters-max (7) stay learners.
#
# The pod of a member that was just removed, or was down at its removal, stays unready for two minutes, which leaves time for
# a scale-down to delete it. It then joins as a new member. Its old data stays in /var/lib/kvstore/data.removed until you
# delete it, or until the pod's next removal replaces it.
replicas: 3

# The Helm revision whose upgrade may restart members while another one is down. It is a number so that it lapses by itself.
# A hook checks this once, because Kubernetes restarts the pods from the highest number down and does not look at lower ones.
# With the feature gate MaxUnavailableStatefulSet, Kubernetes itself restarts no pod while another is down.
uncheckedRevision: 0

storage:
  size: 10Gi # five times the quota
  className: "" # default: the cluster's default class; it must honour fsync

# The resources of each member.
resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

# The resources of each job: the backup, those that create the key and bind the backup claim, and the two hooks.
jobResources: {} # such as {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 2Gi}}

# These fields of a pod's spec apply to members and jobs.
imagePullSecrets: [] # such as [{name: registry}]
serviceAccountName: "" # an existing service account; it needs no permissions, and the key's job has its own
nodeSelector: {}
tolerations: []

# Further labels and annotations of the pods of members and jobs. Their values must be strings.
podLabels: {}
podAnnotations: {}

# The user and group ID of all pods and their volumes. `auto` lets the platform choose them, as OpenShift requires.
userId: 10001

# Further volumes of the members, for files that `settings` names.
extraVolumes: []
extraVolumeMounts: []

# Any setting from docs/reference/settings.md, such as auto-compaction-retention: 1h. It replaces the chart's own value,
# except that tls-san adds to the names of the Service.
settings: {}

# Name of a Secret with environment variables. If authentication is on without a cluster key, it needs
# KVCTL_USER=root:password for backups, and KVSTORE_JOIN_TOKEN for new members without peer certificates.
secret: ""

# By default, a job creates a cluster key in the Secret RELEASE-key, which turns on TLS and authentication. Each of
# `clusterKeySecret`, `tls.issuer` and `insecure` replaces that key. Choose at the first install.

# Name of a Secret whose entry `key` is a cluster key of your own, from `kvstore key create`.
clusterKeySecret: ""

# Whether the members may run without TLS and logins. Every pod can then read and change everything.
insecure: false

tls:
  issuer: "" # a cert-manager issuer
  issuerKind: Issuer # or ClusterIssuer
  clientCertificates: false # whether clients must present a certificate (mTLS)

# Let pods sign in with their service accounts. See docs/operations/single-sign-on.md.
serviceAccounts:
  issuer: "" # this Kubernetes cluster's issuer, such as https://kubernetes.default.svc.cluster.local; empty disables it
  audience: kvstore

backup:
  schedule: "0 3 * * *" # empty disables backups
  # The job applies `keep` only after it has verified a new backup, and counts only days that have a backup. If the claim is
  # too small and `keep` is not 0, it deletes older backups until one and a half times the store's size is free.
  keep: 30 # keeps this many of the newest backups, and the last one of this many days; 0 keeps all
  # Changing the size of an existing claim needs a storage class that can enlarge volumes.
  size: "" # default: the size of the existing claim, or else 70Gi, which holds 30 backups of 2 GiB
  keySecret: "" # name of a Secret whose entry `key` encrypts the backups: 64 hexadecimal digits

# Name of a backup file to restore the first member from, if it has no data. See docs/operations/kubernetes.md.
restore: ""

# Create alerts and a scrape job for the Prometheus Operator, and a dashboard for Grafana's sidecar.
monitoring: false

# Who may reach the metrics port besides this release's pods, as a NetworkPolicy's `from`. Empty admits everybody.
metricsFrom: []
