# Values that turn on every option of the chart that fits beside the others.
replicas: 5
image:
  repository: registry.example.com:5000/quorepo
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
imagePullSecrets: [{name: registry}]
clusterDomain: k8s.test
config:
  node: {stop_timeout_s: 300}
  api: {over_http: false}
  limits: {lfs_file_bytes_max: 107374182401, push_bytes_max: 4GiB}
  workers: {fronts: auto}
  raft: {heartbeat_interval_s: 0.05}
  git:
    hidden_refs: [refs/internal, 'refs/"ü"']
    fsck:
      team/*: {badEmail: ignore}
      a.b/c: {badEmail: warn}
  backup:
    url: s3://backups/git?region=eu-central-1&endpoint=https://s3.example.com
    key_file: /etc/quorepo/keys/backup
  tier: {url: "file:///archive/tier"}
existingSecret: git-secrets
credentialsSecret: git-store
keysSecret: git-keys
serviceAccount:
  annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/git"}
persistence: {size: 1Ti, storageClass: fast}
resources:
  limits: {memory: 8Gi}
publicUrl: https://code.example.com:8443/git
service:
  git: {type: LoadBalancer, port: 443, annotations: {a: "1"}, loadBalancerSourceRanges: [192.0.2.0/24]}
  api: {type: NodePort, port: 443, annotations: {a: "true"}}
ssh: {enabled: true, port: 22}
tls:
  extraNames: [192.0.2.7, "2001:db8::7"]
  certManager:
    enabled: true
    issuerRef: {kind: ClusterIssuer, name: company}
  api: true
ingress:
  className: nginx
  git: {host: git.example.com, tlsSecret: git-ingress}
  api: {host: api.example.com}
networkPolicy:
  clientsFrom: [{ipBlock: {cidr: 192.0.2.0/24}}]
  otherSite: [{ipBlock: {cidr: 198.51.100.0/24}}]
  metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  rules: {enabled: true, labels: {release: prometheus}}
  dashboards: {enabled: true}
spread: {zones: DoNotSchedule, hosts: DoNotSchedule, machinesMin: 3}
keepClaims: true
nodeSelector: {disk: ssd}
tolerations: [{key: storage, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: git, operator: Exists}]}]
priorityClassName: system-cluster-critical
podLabels: {team: ops}
podAnnotations: {example.com/owner: ops}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: 1000660000}
extraEnv: [{name: AWS_REGION, value: eu-central-1}]
extraVolumes: [{name: archive, persistentVolumeClaim: {claimName: archive}}]
extraVolumeMounts: [{name: archive, mountPath: /archive}]
expire: {enabled: true, credentialsSecret: git-store-expire}
