{{- if .Values.tls.certManager.enabled }}
{{- $names := include "quorepo.names" . | fromJson }}
{{- $hosts := list }}
{{- $addresses := list }}
{{- range $names.outside }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $hosts = append $hosts . }}
{{- end }}
{{- end }}
{{- /* A public CA refuses the names inside Kubernetes, so they are left out where possible. */}}
{{- if or .Values.tls.api (not $hosts) }}
{{- $hosts = concat $hosts $names.inside (list (print "*." (include "quorepo.peersHost" .))) }}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
spec:
  secretName: {{ include "quorepo.tlsSecretName" . }}
  issuerRef: {{ toJson .Values.tls.certManager.issuerRef }}
  dnsNames: {{ toJson $hosts }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
{{- end }}
