{{/*
A node's name is its pod's, and has at most 32 characters. A longer name is cut and gets a digest,
so that two releases with the same beginning stay apart.
*/}}
{{- define "quorepo.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-quorepo" .Release.Name) (contains "quorepo" .Release.Name) -}}
{{- if or (gt (len $name) 29) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- $start := regexReplaceAll "^[^a-z]+" $name "" | replace "." "-" | trunc 22 | trimAll "-" -}}
{{- $name = printf "%s-%s" $start (sha256sum $name | trunc 6) -}}
{{- end -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end }}

{{- define "quorepo.secretName" -}}
{{- .Values.existingSecret | default (printf "%s-secrets" (include "quorepo.fullname" .)) -}}
{{- end }}

{{/* The Secret with a certificate of another CA; empty if there is none. */}}
{{- define "quorepo.tlsSecretName" -}}
{{- .Values.tls.existingSecret | default (ternary (printf "%s-tls" (include "quorepo.fullname" .)) "" .Values.tls.certManager.enabled) -}}
{{- end }}

{{/* Host names. A pod is POD.<peersHost>. */}}
{{- define "quorepo.domain" -}}{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{- end }}
{{- define "quorepo.gitHost" -}}{{ include "quorepo.fullname" . }}.{{ include "quorepo.domain" . }}{{- end }}
{{- define "quorepo.apiHost" -}}{{ include "quorepo.fullname" . }}-api.{{ include "quorepo.domain" . }}{{- end }}
{{- define "quorepo.peersHost" -}}{{ include "quorepo.fullname" . }}-peers.{{ include "quorepo.domain" . }}{{- end }}

{{- define "quorepo.publicUrl" -}}
{{- .Values.publicUrl | default (and .Values.ingress.git.host (printf "https://%s" .Values.ingress.git.host)) -}}
{{- end }}

{{/* The names for certificates, as JSON: `inside` Kubernetes and `outside`. */}}
{{- define "quorepo.names" -}}
{{- $inside := list -}}
{{- range list "" "-api" -}}
{{- $service := print (include "quorepo.fullname" $) . -}}
{{- $short := printf "%s.%s" $service $.Release.Namespace -}}
{{- $inside = concat $inside (list $service $short (print $short ".svc") (print $short ".svc." $.Values.clusterDomain)) -}}
{{- end -}}
{{- $public := (urlParse (include "quorepo.publicUrl" .)).hostname -}}
{{- $outside := concat (list $public .Values.ingress.git.host .Values.ingress.api.host) .Values.tls.extraNames -}}
{{- dict "inside" $inside "outside" ($outside | compact | uniq) | toJson -}}
{{- end }}

{{/* Labels that never change. Pods of jobs add another component than `node`. */}}
{{- define "quorepo.releaseLabels" -}}
app.kubernetes.io/name: quorepo
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorepo.nodeLabels" -}}
{{ include "quorepo.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "quorepo.labels" -}}
{{ include "quorepo.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 }}
{{- end }}

{{/* Name, namespace and labels of an object. Takes (list $ SUFFIX). */}}
{{- define "quorepo.metadata" -}}
{{- $ := first . -}}
name: {{ include "quorepo.fullname" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "quorepo.labels" $ | nindent 2 }}
{{- end }}

{{/* Annotations of an object that must outlive the release, as the volumes do. */}}
{{- define "quorepo.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end }}

{{/* The fields that every pod has. */}}
{{- define "quorepo.pod" -}}
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that every container has. It adds `name` and `args`. */}}
{{- define "quorepo.container" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
command: [quorepo]
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* `env` and `envFrom` of a container that acts as a node. Takes (list $ NODE); NODE "" is the pod's name. */}}
{{- define "quorepo.nodeEnv" -}}
{{- $ := first . -}}
env:
  - name: QUOREPO_CONFIG
    value: /etc/quorepo/config/quorepo.toml
  - name: QUOREPO_NODE__NAME
    {{- with last . }}
    value: {{ . }}
    {{- else }}
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
    {{- end }}
  - name: QUOREPO_ADVERTISE__HOST
    value: $(QUOREPO_NODE__NAME).{{ include "quorepo.peersHost" $ }}
  {{- if $.Values.holdLevel }}
  - {name: QUOREPO_HOLD_LEVEL, value: "1"}
  {{- end }}
  {{- with $.Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with $.Values.credentialsSecret }}
envFrom:
  - secretRef:
      name: {{ . | quote }}
{{- end }}
{{- end }}

{{/* The mounts of a node. The pod must add the volume `data` to quorepo.nodeVolumes. */}}
{{- define "quorepo.nodeMounts" -}}
- {name: data, mountPath: /var/lib/quorepo}
- {name: tmp, mountPath: /tmp}
- {name: config, mountPath: /etc/quorepo/config, readOnly: true}
- {name: secrets, mountPath: /etc/quorepo/secrets, readOnly: true}
{{- if include "quorepo.tlsSecretName" . }}
- {name: tls, mountPath: /etc/quorepo/tls, readOnly: true}
{{- end }}
{{- if .Values.keysSecret }}
- {name: keys, mountPath: /etc/quorepo/keys, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The pod must have the annotation quorepo.toml. In a shared ConfigMap, a wrong value or a key of the
next version would also reach the old pods.
*/}}
{{- define "quorepo.configVolume" -}}
name: config
downwardAPI:
  items:
    - path: quorepo.toml
      fieldRef:
        fieldPath: metadata.annotations['quorepo.toml']
{{- end }}

{{/* 288 is the mode 0440. A node gets no token in plain text. */}}
{{- define "quorepo.nodeVolumes" -}}
- name: tmp
  emptyDir: {}
- {{ include "quorepo.configVolume" . | indent 2 | trim }}
- name: secrets
  secret:
    secretName: {{ include "quorepo.secretName" . | quote }}
    defaultMode: 288
    items:
      - {key: bootstrap-secret, path: bootstrap-secret}
      - {key: tokens, path: tokens}
{{- range $name, $secret := dict "tls" (include "quorepo.tlsSecretName" .) "keys" .Values.keysSecret }}
{{- if $secret }}
- name: {{ $name }}
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 288
{{- end }}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The volume `admin`, with admin-token and the API's ca.pem, for a job that calls the API.
Both are optional, because Argo CD runs the shrink hook before its first sync too.
*/}}
{{- define "quorepo.adminVolume" -}}
name: admin
projected:
  defaultMode: 288
  sources:
    - secret:
        name: {{ include "quorepo.secretName" . | quote }}
        optional: true
        items: [{key: admin-token, path: admin-token}]
    {{- if .Values.tls.api }}
    - secret:
        name: {{ include "quorepo.tlsSecretName" . | quote }}
        optional: true
        items: [{key: ca.crt, path: ca.pem}]
    {{- else }}
    - configMap:
        name: {{ include "quorepo.fullname" . }}-cluster
        optional: true
        items: [{key: ca.pem, path: ca.pem}]
    {{- end }}
{{- end }}
