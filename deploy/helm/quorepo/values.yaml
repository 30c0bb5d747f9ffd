# docs/kubernetes.md explains the tasks. values.schema.json refuses unknown keys.

# Members of the cluster, at least 3. Change the number with `helm upgrade`, never with `kubectl scale`.
replicas: 3

# For a second site: the peer addresses (HOST:7423) of members elsewhere. The pods then found no
# cluster and wait for `quorepo node add`, and one replica is enough.
join: []

image:
  repository: quorepo  # a placeholder: build deploy/Dockerfile and push the image to your registry
  tag: ""  # default: the chart's appVersion. Quote a tag that looks like a number, or use --set-string.
  digest: ""  # "sha256:…", instead of the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# After each new release, `helm rollback` works until you run `quorepo cluster finish-upgrade`.
holdLevel: false

# The nodes' names and addresses follow from these two. Never change them after the install.
fullnameOverride: ""  # at most 29 characters; default: RELEASE-quorepo
clusterDomain: cluster.local

# Sections and keys of quorepo.toml (docs/configuration.md). A change restarts the pods, one at a time.
config:
  node:
    # In whole seconds: a stopping pod serves so long, until the Services have dropped it,
    stop_delay_s: 10
    # and then waits at most so long for its pushes.
    stop_timeout_s: 60
  api:
    over_http: true
  push:
    land_prefix: refs/land
  log:
    format: json

# A Secret with the keys bootstrap-secret, tokens and admin-token, as `quorepo init` writes them.
# Empty: the chart makes one, once. Argo CD and `helm template` need an existing one.
# If you pipe `helm template` into `kubectl apply`, add --no-hooks, and run `quorepo node shrink`
# before you lower `replicas`.
existingSecret: ""
# A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
credentialsSecret: ""
# A Secret whose keys become files in /etc/quorepo/keys, for backup.key_file and the like.
keysSecret: ""

serviceAccount:
  # For the cloud's identity, such as eks.amazonaws.com/role-arn.
  annotations: {}

# Kubernetes refuses a change of these after the install.
persistence:
  size: 20Gi
  storageClass: ""  # default: the cluster's. A node refuses a network file system.
# Unset, each pod annotates its claim, so that Argo CD does not delete it with the application. false: they do not.
# true: the claim template has the annotation instead. That cannot be turned on or off after the install.
keepClaims: null

# A node sizes its workers by `limits`. Without any, it has two; config.workers.count changes that.
# With limits of at least 4 CPUs and 2Gi, `config.workers.fronts: auto` spreads reads over the cores.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

# The address that users have, such as https://git.example.com. Default: that of ingress.git, if any.
publicUrl: ""

service:
  git:
    type: ClusterIP
    port: 7420
    annotations: {}
    loadBalancerSourceRanges: []
  api:
    type: ClusterIP
    port: 7421
    annotations: {}
    loadBalancerSourceRanges: []

# git over SSH, as a second port of service.git.
# Without a LoadBalancer, set config.advertise.ssh_address. If SSH users also reach publicUrl, set
# config.listen.lfs_over_ssh to false.
ssh:
  enabled: false
  port: 7425

# By default the cluster's own CA signs all certificates.
tls:
  # More host names and IP addresses, such as those of a load balancer.
  extraNames: []
  # Serve git with the certificate of this kubernetes.io/tls Secret,
  existingSecret: ""
  # or with one that cert-manager issues.
  certManager:
    enabled: false
    issuerRef: {}  # name, kind
  # Serve the API with that certificate too. It must then cover the names inside Kubernetes, and
  # its Secret must have ca.crt. A public CA offers neither.
  api: false

# The backends speak TLS. The annotations tell ingress-nginx so; other controllers have their own.
# List the controller's addresses in config.listen.trusted_proxies, or the audit names it as the client.
# If you list the range of all pods, any pod that networkPolicy.clientsFrom admits can forge its address.
ingress:
  className: ""
  git:
    host: ""  # empty: no Ingress
    tlsSecret: ""
    annotations:
      nginx.ingress.kubernetes.io/backend-protocol: HTTPS
      nginx.ingress.kubernetes.io/proxy-body-size: "0"
      nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
      nginx.ingress.kubernetes.io/proxy-read-timeout: "600"
  api:
    host: ""
    tlsSecret: ""
    annotations:
      nginx.ingress.kubernetes.io/backend-protocol: GRPCS
      nginx.ingress.kubernetes.io/proxy-body-size: "0"
      nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"  # `backup now` may be silent that long

# Only nodes reach the ports between nodes. The lists hold NetworkPolicy peers; empty: everybody.
networkPolicy:
  enabled: true
  clientsFrom: []
  metricsFrom: []
  # The nodes of the other site, which need every port. Empty: nobody.
  # Across Kubernetes clusters, use ipBlock, and different namespaces or clusterDomains.
  otherSite: []

# These need the Prometheus Operator and Grafana's sidecar; set `labels` to match their selectors.
# An existingSecret needs the key metrics-token, and that token in `tokens` with the role `none`.
monitoring:
  # The name of the scrape job; it must begin with "quorepo". Default: quorepo-NAMESPACE-RELEASE.
  job: ""
  serviceMonitor:
    enabled: false
    labels: {}
  # The alerts cover every cluster that a Prometheus scrapes: enable them in one release.
  rules:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's sidecar. One release is enough here too.
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"

# How evenly the pods spread: ScheduleAnyway prefers, DoNotSchedule insists. With fewer than three
# machines, set `hosts: ScheduleAnyway`. Where machines have no zone label, only
# `hosts: DoNotSchedule` has an effect.
spread:
  zones: ScheduleAnyway
  hosts: DoNotSchedule
  # While fewer machines take pods, as during a drain, a pod waits rather than join another, because
  # nothing would move it back later. `hosts: ScheduleAnyway` turns this off.
  # Losing a machine with two voters stops the cluster, and with local disks can lose the last pushes.
  machinesMin: 3
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

podLabels: {}
podAnnotations: {}
# On OpenShift set the three ids to null.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # With `Always`, each start would first visit every file of the volume.
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault

# These also reach the jobs that work on a node's volume or on the backup.
# A file:// backup needs a shared claim here.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# A CronJob runs `quorepo backup expire` and `quorepo tier expire`, for the stores that `config` names.
expire:
  enabled: false
  schedule: "17 3 * * *"
  keep: 30d  # how far back a restore must reach
  # Credentials that may delete: a Secret like credentialsSecret, or the job's own service account.
  credentialsSecret: ""
  serviceAccount:
    annotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

# One command on the volume of a held pod. Only for `helm template`; never put these into a release.
maintenance:
  pod: ""
  command: ""  # the words after `quorepo`
  exportClaim: ""  # an existing claim, mounted at /export
  # The held pod has reserved its share of the machine already, so a request here may not fit.
  resources: {}
