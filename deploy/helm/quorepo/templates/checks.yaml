{{- /* Refusals that values.schema.json cannot express or explain. */ -}}
{{- if and (not .Values.join) (lt (int .Values.replicas) 3) }}
{{- fail (printf "replicas is %d, and must be at least 3: the pods 0, 1 and 2 found the cluster, and fewer than three members survive no failure" (int .Values.replicas)) }}
{{- end }}
{{- if lt (int .Values.replicas) 1 }}
{{- fail "replicas must be at least 1" }}
{{- end }}

{{- if and .Values.ssh.enabled (eq (int .Values.ssh.port) (int .Values.service.git.port)) }}
{{- fail "ssh.port must differ from service.git.port" }}
{{- end }}
{{- if and (dig "http" "tls" "client_ca_file" "" .Values.config) (dig "metrics" "tls" "client_ca_file" "" .Values.config) }}
{{- fail "the kubelet's probes have no client certificate: set client_ca_file for http or for metrics, not both" }}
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
