{{- /*
One command on the volume of a held pod; docs/kubernetes.md has the steps. This Pod is no part of
the release and no controller owns it, so no retry, rollback or sync runs the command again.
*/}}
{{- with .Values.maintenance }}
{{- if .command }}
{{- $name := include "quorepo.fullname" $ }}
{{- if lookup "v1" "ConfigMap" $.Release.Namespace "" }}
{{- fail "maintenance.command is only for `helm template`: in a release, a rollback would run the command again. See docs/kubernetes.md" }}
{{- end }}
{{- if not (regexMatch (printf "^%s-[0-9]+$" $name) .pod) }}
{{- fail (printf "maintenance.pod is %q, but it must name a pod of this release, such as %s-0" .pod $name) }}
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "quorepo.metadata" (list $ "-maintenance") | nindent 2 }}
    {{- merge (dict "app.kubernetes.io/component" "maintenance") (omit $.Values.podLabels "app.kubernetes.io/name" "app.kubernetes.io/instance") | toYaml | nindent 4 }}
  # Argo CD neither creates this Pod nor ends it.
  annotations:
    {{- merge (dict "quorepo.toml" (include "quorepo.toml" $) "argocd.argoproj.io/hook" "Skip" "argocd.argoproj.io/sync-options" "Prune=false") $.Values.podAnnotations | toYaml | nindent 4 }}
spec:
  {{- include "quorepo.pod" $ | nindent 2 }}
  restartPolicy: Never
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: false
  # The commands survive a kill, and as process 1 they get no SIGTERM.
  terminationGracePeriodSeconds: 1
  # Only that machine can mount the volume. There, the lock of the data directory keeps the command
  # and the node apart.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              statefulset.kubernetes.io/pod-name: {{ .pod }}
  containers:
    - name: quorepo
      {{- include "quorepo.container" $ | nindent 6 }}
      args: {{ splitList " " .command | compact | toJson }}
      {{- include "quorepo.nodeEnv" (list $ .pod) | nindent 6 }}
      resources: {{ toJson .resources }}
      volumeMounts:
        {{- include "quorepo.nodeMounts" $ | nindent 8 }}
        {{- if .exportClaim }}
        - {name: export, mountPath: /export}
        {{- end }}
  volumes:
    {{- include "quorepo.nodeVolumes" $ | nindent 4 }}
    {{- range $volume, $claim := dict "data" (print "data-" .pod) "export" .exportClaim }}
    {{- if $claim }}
    - name: {{ $volume }}
      persistentVolumeClaim:
        claimName: {{ $claim | quote }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
