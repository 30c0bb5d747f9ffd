{{- $name := include "quorepo.fullname" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- /* Kubernetes would refuse the change too, but only after the shrink hook has removed members. */ -}}
{{- $persistence := toJson .Values.persistence -}}
{{- $installed := $running | dig "metadata" "annotations" "quorepo.persistence" $persistence -}}
{{- if ne $installed $persistence -}}
{{- fail (printf "persistence cannot change after the install, and must stay %s. To enlarge the volumes, edit each claim" $installed) -}}
{{- end -}}
{{- $keeps := .Values.keepClaims | default false | toString -}}
{{- $kept := $running | dig "metadata" "annotations" "quorepo.keepClaims" "false" -}}
{{- if and $running (ne $kept $keeps) -}}
{{- fail (printf "keepClaims cannot change after the install, and must stay %s" (ternary "true" "unset or false. Unset, it keeps the claims too" (eq $kept "true"))) -}}
{{- end -}}
{{- /* Without a StatefulSet no hook removes members, so those without a pod would still vote. */ -}}
{{- $claim := printf "data-%s-%d" $name (int .Values.replicas) -}}
{{- if and (not $running) (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-cluster")).data (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) -}}
{{- fail (printf "replicas is %d, but the claim %s shows that this cluster had more members. Install with one replica for each claim, and then lower replicas by `helm upgrade`. Or, only if a shrink has removed those members already, delete their claims" (int .Values.replicas) $claim) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
  annotations:
    quorepo.persistence: {{ quote $persistence }}
    quorepo.keepClaims: {{ quote $keeps }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  # The load balancers must know a restarted pod before the next one stops.
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "quorepo.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "quorepo.nodeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        quorepo.toml: |
          {{- include "quorepo.toml" . | trim | nindent 10 }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "quorepo.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- with .Values.config.node }}
      # The node's two processes then get 15 seconds each.
      terminationGracePeriodSeconds: {{ add .stop_delay_s .stop_timeout_s 30 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.hosts }}
        - topologyKey: {{ $key }}
          whenUnsatisfiable: {{ $rule }}
          maxSkew: 1
          nodeTaintsPolicy: Honor
          {{- if and (eq $key "kubernetes.io/hostname") (eq $rule "DoNotSchedule") $.Values.spread.machinesMin }}
          minDomains: {{ $.Values.spread.machinesMin }}
          {{- end }}
          labelSelector:
            matchLabels:
              {{- include "quorepo.nodeLabels" $ | nindent 14 }}
        {{- end }}
      # Waits while the ConfigMap {{ $name }}-hold has this pod's name as a key. See maintenance.yaml.
      initContainers:
        - name: hold
          {{- include "quorepo.container" . | nindent 10 }}
          args: [node, hold, /etc/quorepo/hold/$(POD)]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- /* Not the claim template: it cannot change, and `helm template` cannot tell an install from an upgrade. */}}
            {{- if kindIs "invalid" .Values.keepClaims }}
            - {name: QUOREPO_KEEP_CLAIM, value: data-$(POD)}
            {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: hold, mountPath: /etc/quorepo/hold, readOnly: true}
      containers:
        - name: quorepo
          {{- include "quorepo.container" . | nindent 10 }}
          args: [serve]
          {{- include "quorepo.nodeEnv" (list . "") | nindent 10 }}
          ports:
            - {name: git, containerPort: 7420}
            - {name: api, containerPort: 7421}
            - {name: metrics, containerPort: 7422}
            - {name: peer, containerPort: 7423}
            - {name: raft, containerPort: 7424}
            {{- if .Values.ssh.enabled }}
            - {name: ssh, containerPort: 7425}
            {{- end }}
          {{- /* The kubelet has no client certificate. */}}
          {{- $asksForOne := dig "http" "tls" "client_ca_file" "" .Values.config }}
          {{- $lives := ternary "httpGet: {path: /healthz, port: git, scheme: HTTPS}" "tcpSocket: {port: git}" (empty $asksForOne) }}
          startupProbe:
            {{ $lives }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          {{- /* The last resort: the node itself replaces a hung edge after a minute, and keeps its core. */}}
          livenessProbe:
            {{ $lives }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 30
          readinessProbe:
            httpGet: {path: "/readyz?service=best", port: {{ ternary "git" "metrics" (empty $asksForOne) }}, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "quorepo.nodeMounts" . | nindent 12 }}
      volumes:
        - {name: hold, configMap: {name: {{ $name }}-hold, optional: true}}
        {{- include "quorepo.nodeVolumes" . | nindent 8 }}
  # Kubernetes refuses every change here, so no label names a version. The claims outlive the pods.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- if .Values.keepClaims }}
        annotations:
          {{- include "quorepo.keep" . | nindent 10 }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
