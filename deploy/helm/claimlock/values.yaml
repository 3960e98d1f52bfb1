# See docs/kubernetes.md. Every `…Secret` refers to an existing Secret in the release's namespace; an empty name means none.

image:
  repository: claimlock
  # Default: the chart's appVersion, followed by `-slim` with an external Redis. May end in `@sha256:…`.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Default: 1 on the embedded store, which allows no more, and 2 with an external Redis.
replicas: null

# Needs an external Redis. With `enabled` or `external`, `replicas` is ignored.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 10
  targetCPUUtilizationPercentage: 80
  # Leave the replica count to your own autoscaler, such as KEDA.
  external: false

# An external Redis or Valkey. Without `url` or `urlSecret`, the server uses its embedded store.
redis:
  # Without a password, as in rediss://claimlock@redis.example.com:6379
  url: ""
  urlSecret: {name: "", key: url}
  passwordSecret: {name: "", key: password}
  sentinelPasswordSecret: {name: "", key: password}
  caSecret: {name: "", key: ca.crt}
  # With the keys tls.crt and tls.key.
  clientCertSecret: {name: ""}

# The embedded store's volume. `helm uninstall` keeps it.
persistence:
  existingClaim: ""
  size: 8Gi
  # Default: the cluster's default class.
  storageClass: null

# The PostgreSQL ledger, enabled by `url` or `urlSecret`.
ledger:
  # Without a password, as in postgres://claimlock@db.example.com:5432/claimlock
  url: ""
  urlSecret: {name: "", key: url}
  passwordSecret: {name: "", key: password}
  # Also makes verify-full the default sslmode.
  caSecret: {name: "", key: ca.crt}
  # With the keys tls.crt and tls.key.
  clientCertSecret: {name: ""}

# Locks on a majority of independent Redis primaries, enabled by `urls` or `urlSecret`. The chart does not deploy them.
# rediss:// members use redis.caSecret and redis.clientCertSecret, but not redis.passwordSecret.
lockQuorum:
  # 3, 5 or 7 URLs without passwords, as in redis://locks-1.example.com:6379
  urls: []
  # One URL per line, with any credentials.
  urlSecret: {name: "", key: urls}
  # The longest lease, and how long a restarted member cannot vote. Default: 60s.
  maxLease: ""

# The chart requires both `tls` and `auth`; `claimlock init --kubernetes` writes them. With `insecure: true`, it runs without
# whichever is missing, for a trial or behind a service mesh. Without `auth`, anyone who can connect is then an administrator.
insecure: false

# TLS on the gRPC port.
tls:
  # With the keys tls.crt and tls.key.
  certSecret: {name: ""}
  # Enables mutual TLS.
  clientCaSecret: {name: "", key: ca.crt}

# Use either a credentials file or service accounts.
auth:
  credentialsSecret: {name: "", key: credentials.toml}
  serviceAccounts:
    enabled: false
    # Printed by `kubectl get --raw /.well-known/openid-configuration`.
    issuer: https://kubernetes.default.svc.cluster.local
    audience: claimlock
    # A public URL of the issuer's keys, fetched without a token. Default: the API server.
    jwksUrl: ""
    # [[jwt]] rules as in docs/security.md, without the issuer's fields. The first match wins.
    rules:
      - name: namespace
        tenant-claim: [kubernetes.io, namespace]
        tenants: ["*"]
        roles: [claim, lock, read]

# How commands in `kubectl exec` connect to their pod's server.
cli:
  # A DNS name in the server's certificate. Default: SERVICE.NAMESPACE.svc.
  serverName: ""
  # With the key ca.crt. Default: tls.certSecret if Helm finds that key in it, otherwise the system trust store.
  caSecretName: ""
  # With the keys tls.crt and tls.key. Default with mutual TLS: tls.certSecret, which must then allow clientAuth.
  clientCertSecretName: ""
  # With a bearer token in the key `token`.
  tokenSecretName: ""

# Encryption at rest.
encryption:
  keysSecret: {name: "", key: keys}

# The server's configuration file: settings from docs/configuration.md, and `tenants`. It is visible in a pod
# annotation, so a password is refused.
config:
  strict: true
  log-format: json
  max-connection-age: 10m

# Use "[::]" in an IPv6 cluster.
listenAddress: 0.0.0.0

drain:
  # Time to keep serving after SIGTERM, until the pod has left every load balancer and DNS cache. Not used on the embedded store.
  # Default: 30, or two thirds of graceSeconds if that is less.
  delaySeconds: null
  # Maximum time from SIGTERM to exit, including the delay. The pod's grace period is 5 s longer.
  graceSeconds: 45

# The HTTP port serves gRPC health in plaintext, even with TLS enabled.
startupProbe:
  grpc: {port: 7421, service: liveness}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 150
livenessProbe:
  grpc: {port: 7421, service: liveness}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 3
readinessProbe:
  grpc: {port: 7421, service: ""}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3

service:
  type: ClusterIP
  port: 7420
  annotations: {}

# Created if there can be more than one replica.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Default: a preference for different nodes, and on Kubernetes 1.31+ a pod anti-affinity that prefers different zones.
# An entry without a labelSelector selects this release's pods; with ScheduleAnyway, only those of the same revision.
topologySpreadConstraints: []

metrics:
  # The `job` label in the ServiceMonitor, alerts and dashboard. Releases that share a Prometheus each need their own.
  job: claimlock
  # These two need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  alerts:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

networkPolicy:
  enabled: false
  # Peers that may reach the gRPC port. Default: pods in the release's namespace.
  clients:
    - podSelector: {}
  # Peers that may reach the HTTP port, such as Prometheus.
  monitoring: []
  # Egress rules. If empty, egress is not restricted.
  egress: []

serviceAccount:
  annotations: {}
  # Mount the API token even without auth.serviceAccounts, for a [[jwt]] rule in auth.credentialsSecret.
  automountToken: false

# These meet the `restricted` Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # Gives access to the volume and the Secrets. Set it to null only if the platform assigns one, as OpenShift does.
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

resources:
  requests: {cpu: 100m, memory: 256Mi}

fullnameOverride: ""
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
# For example, the OTEL_* variables. Passwords, tokens and OTLP headers need `valueFrom`.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
