# The chart creates no credentials. deploy/README.md shows how to create the Secrets that are named here.

image:
  repository: muster
  # The default is the chart's appVersion. If you build the image yourself, give each build a new tag.
  tag: ""
  pullSecrets: []

# The Secret with the operator token, under the key `token`.
operatorSecret: muster-operator
# The Secret with the OpenID Connect client secret, under the key `client-secret`. The rest goes into `settings.oidc`.
oidcSecret: ""

# The volume of a single node. A cluster has none. An upgrade cannot change these; see "The volume" in deploy/README.md.
volume:
  size: 10Gi
  # Every acknowledgement waits for an fsync, so choose an SSD. The default is the default class.
  storageClass: ""

# A cluster has no value for its size, so that no upgrade or rollback can undo a scaling. It starts with one pod.
# Use `kubectl scale`, or turn on `autoscaling`.
cluster:
  enabled: false
  # The Secret with the keys `postgres-url` and `redis-url`.
  storesSecret: muster-stores
  # Without Redis, the nodes need neither `redis-url` nor `encryptionSecret`.
  redis: true
  # The Secret that encrypts messages through Redis, under the key `secret`.
  encryptionSecret: muster-cluster
  # The Secret with the nodes' certificate, under the keys `ca.crt`, `tls.crt` and `tls.key`.
  # The default is muster-cluster-tls. With cert-manager, it is the StatefulSet's name followed by -cluster-tls.
  tlsSecret: ""
  # Lets cert-manager create that Secret.
  certManager: false

autoscaling:
  enabled: false
  minReplicas: 3
  maxReplicas: 10
  # The average use of CPU to aim for, as a percentage of `resources.requests.cpu`.
  cpuPercent: 70

# Migrates PostgreSQL in a Job before each install and upgrade. The nodes then never change the schema.
# For a release that cannot roll, the Job fails until you stop the nodes; see "Upgrading" in deploy/README.md.
migration:
  enabled: false
  # The Secret with the URL of the role that owns the schema, under the key `postgres-url`.
  secret: muster-migration
  # The nodes' role, which the Job allows to read and write the tables. It is required if the nodes use another Secret.
  grantTo: ""
  # An existing service account for the Job, for example one with a cloud identity. The default is the namespace's.
  serviceAccount: ""
  # The Job never completes while a sidecar runs, so turn off your service mesh's injection here.
  podAnnotations: {}

ingress:
  enabled: false
  className: ""
  host: ""
  tlsSecret: ""
  # These are added to the chart's own annotations for ingress-nginx, and override them.
  annotations: {}

# Routes of the Gateway API. With a cluster, MCP works only after you add your gateway's own policy for sticky routing.
# See "Gateways" in deploy/README.md.
httpRoute:
  enabled: false
  parentRefs: []
  hostnames: []

networkPolicy:
  enabled: true
  # The only namespace that may read the metrics.
  monitoringNamespace: monitoring

monitoring:
  # A PodMonitor and the alerts, for the Prometheus Operator.
  prometheusOperator: false
  # A ConfigMap with the dashboard, for Grafana's sidecar.
  grafanaDashboard: false
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}

# The sections of muster.toml; see docs/configuration.md. Pass secrets in `extraEnv` instead.
# A null leaves a setting at the node's default.
settings:
  http:
    # TLS ends at the ingress or the load balancer.
    allow_plaintext: true
    # Narrow this to the network of the ingress controller's pods, because these addresses may set X-Forwarded-For.
    # The last three are the addresses of a service mesh's sidecar.
    trusted_proxies: ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7", "127.0.0.0/8", "::1", "::6"]
  limits:
    # Behind a sidecar, loopback addresses are not necessarily local clients.
    ip_limit_exempt: []
  # The pods' grace period follows from these two, so they must be numbers without a unit.
  drain:
    unready_ms: 5000
    timeout_ms: 25000

# There is no CPU limit, because every connected client feels throttling as latency.
resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 2Gi

serviceAccountAnnotations: {}
podAnnotations: {}

# These also apply to the migration Job.
nodeSelector: {}
tolerations: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
