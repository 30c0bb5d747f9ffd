{{- if not .Values.existingSecret }}
{{- $name := include "quorepo.secretName" . }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
{{- $record := printf "%s-cluster" (include "quorepo.fullname" .) }}
{{- if (lookup "v1" "ConfigMap" .Release.Namespace $record).data }}
{{- fail (printf "the ConfigMap %s records a cluster, but its Secret %s is missing, and new secrets would not fit that cluster. Put the Secret back, or name it in existingSecret" $record $name) }}
{{- end }}
{{- $bootstrap := randBytes 32 | trimSuffix "=" | replace "+" "-" | replace "/" "_" }}
{{- $admin := randAlphaNum 40 }}
{{- $metrics := randAlphaNum 40 }}
{{- $user := "%s = { role = %q, sha256 = %q }\n" }}
{{- $tokens := print (printf $user "admin" "admin" (sha256sum $admin)) (printf $user "prometheus" "none" (sha256sum $metrics)) }}
{{- $data = dict "bootstrap-secret" (print "quorepo-bootstrap-2:" $bootstrap | b64enc) "admin-token" (b64enc $admin) "metrics-token" (b64enc $metrics) "tokens" (b64enc $tokens) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorepo.metadata" (list . "-secrets") | nindent 2 }}
  annotations:
    {{- include "quorepo.keep" . | nindent 4 }}
# A rendering that cannot look the Secret up (Argo CD, `helm template`) has new values each time.
# The API server refuses them, so they never replace those of a running cluster.
immutable: true
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
