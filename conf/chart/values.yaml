# Every value of the chart, with its default. docs/kubernetes.md has the procedures.
#
# `helm upgrade` compares these values with the installed cluster and refuses unsafe changes. `helm rollback`,
# `helm template` and Argo CD cannot make that comparison.
#
# Names of Kubernetes objects have only lowercase letters, digits, hyphens and dots, such as shop-cache.

image:
  repository: ""  # required: your build of conf/Dockerfile, without the tag, such as registry.example/respkv
  tag: ""  # in quotes; empty means the chart's appVersion; TAG@sha256:... pins a digest
  pullPolicy: IfNotPresent
imagePullSecrets: []  # such as [{name: registry}]

# The name of the StatefulSet and the client Service, called NAME below. Empty means RELEASE-respkv, or RELEASE-ALIAS
# under an alias; if both parts are equal, only one is used. It cannot change later.
fullnameOverride: ""

# The number of pods. Those beyond the founders hold no data until you give them replicas with `respkv shard`.
nodes: 3
# To lower `nodes` by one, run `respkv node remove` for the last pod's node, and confirm its id here.
# Keep it until that pod has a new id in NAME-node-ids, so that the chart can refuse to reuse the old one.
removedNode: ""
# The nodes (1, 3 or 5) and shards of a new cluster. Each founder gets a replica of every shard.
# Neither value can change later: use `nodes` and `respkv shard`. One founder is for development, and needs `nodes: 1`.
founders: 3
shards: 1

# RollingUpdate replaces the pods one at a time. With OnDelete, a pod gets new values only when you delete it.
updateStrategy: RollingUpdate
# How long a deleted pod may keep running because its shards need it for a majority. It then stops regardless.
terminationGracePeriodSeconds: 3600

# Each node's volume; see docs/sizing.md. `helm uninstall` keeps the volumes, the Secret and the node ids.
storage:
  size: 10Gi  # a Kubernetes quantity, such as 500Mi or 10G, but not 10GB
  className: ""  # empty means the default class

# A node uses about one core. The memory request defaults to the limit. Below 2Gi, see docs/sizing.md#in-a-container.
resources:
  requests: {cpu: "1"}  # such as 2, 0.5 or 500m
  limits: {memory: 2Gi}  # such as 512Mi or 4G, but not 4gb
# `maxmemory` as a percentage of the memory limit. It counts keys, search indexes and cached collections; the rest is
# for buffers, snapshots and the kernel's cache. It is not set with 0, without a limit, or with the RocksDB engine.
maxmemoryPercent: 40

auth:
  # A Secret with the keys `password` and `cluster-secret`. If empty, the chart generates the Secret NAME once.
  # Set it with `helm template`, which would generate new secrets on every run, and with Argo CD, which is told to skip
  # the generated Secret for that reason.
  existingSecret: ""

tls:
  # Requires TLS on all ports except the metrics port. Switching it later needs downtime.
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. Empty means NAME-tls. The certificate needs
  # the usages `server auth` and `client auth`.
  existingSecret: ""
  # A Secret or a ConfigMap whose `key` replaces that ca.crt. Use one to rotate the CA if cert-manager owns the Secret.
  ca: {secret: "", configMap: "", key: ca.crt}
  # The name that the archiver, joining nodes and `respkv` commands expect in the certificate. Empty means
  # NAME.NAMESPACE.svc. Cluster and Sentinel clients connect to pods, so they also need *.NAME-peers.NAMESPACE.svc.
  serverName: ""
  authClients: false  # whether clients must present a certificate too

sentinel:
  # Opens port 26379. The master's name is `mymaster`, unless `options` has sentinel-master-name. The port needs no
  # password, unless `extraEnv` has RESPKV_SENTINEL_PASSWORD.
  enabled: false

# Runs the archiver; see docs/backup.md. It shares the nodes' image, user, nodeSelector, tolerations and priority.
backup:
  enabled: false
  destination: ""  # s3://BUCKET/PREFIX, or a directory below /backup
  existingSecret: ""  # a Secret with the AWS_* variables
  existingClaim: ""  # a PersistentVolumeClaim to mount at /backup
  serviceAccountName: ""
  retention: ""  # such as 30d; empty keeps that of the archive, which is 7d for a new one
  baseEvery: 1d  # like retention, in s, m, h, d or w, such as 36h or 1d12h
  resources:  # its memory does not grow with the data, but that of a restore in its pod does
    requests: {cpu: 250m}
    limits: {memory: 512Mi}

# For the Prometheus Operator. It sets the labels for conf/alerts.yml: job=respkv, service=NAME and node=POD.
serviceMonitor:
  enabled: false
  interval: 15s  # in s, m or h, such as 1m30s
  labels: {}  # those by which your Prometheus selects ServiceMonitors

# Further options from docs/reference/options.md, such as {maxmemory-policy: allkeys-lru} for a cache, whose keys and
# values may then take a quarter of storage.size unless you set max-data-bytes.
# Quote text that looks like a number. The chart checks only that and the names.
# A node checks the values when it starts, and exits if one is invalid.
options: {}
# Further variables of the nodes, for options that come from a Secret.
extraEnv: []

# `required` gives each node its own machine. With `preferred`, the loss of one machine can cost the majority.
podAntiAffinity: required
nodeAffinity: {}
zoneSpread: ScheduleAnyway  # use DoNotSchedule if every machine has a zone label
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
fixedUser: true  # runs as user and group 6379; set it to false if the platform assigns the ids, as OpenShift does
