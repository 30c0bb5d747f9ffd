{{- /* Refusals that values.schema.json cannot express or explain. */ -}}
{{- if and (not .Values.join) (lt (int .Values.replicas) 3) }}
{{- fail (printf "replicas is %d, and must be at least 3: the pods 0, 1 and 2 found the cluster, and fewer than three members survive no failure" (int .Values.replicas)) }}
{{- end }}
{{- if lt (int .Values.replicas) 1 }}
{{- fail "replicas must be at least 1" }}
{{- end }}

{{- with .Values.tls }}
{{- if and .existingSecret .certManager.enabled }}
{{- fail "set tls.existingSecret or tls.certManager.enabled, not both" }}
{{- end }}
{{- if and .certManager.enabled (not .certManager.issuerRef.name) }}
{{- fail "tls.certManager.enabled needs tls.certManager.issuerRef.name" }}
{{- end }}
{{- if and .api (not (include "quorepo.tlsSecretName" $)) }}
{{- fail "tls.api needs tls.existingSecret or tls.certManager.enabled" }}
{{- end }}
{{- end }}

{{- include "quorepo.refuseOverlap" (list "config" .Values.config (include "quorepo.ownConfig" . | fromYaml)) }}
