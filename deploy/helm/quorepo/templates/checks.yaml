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

{{- /* A typo would keep the first restarted pod from starting. */}}
{{- define "quorepo.refuseUnknown" }}
{{- $known := first . }}
{{- range $key, $value := last . }}
{{- $path := print (index $ 1) $key }}
{{- if contains (printf "\n%s\n" $path) $known }}
{{- else if and (kindIs "map" $value) (contains (printf "\n%s." $path) $known) }}
{{- include "quorepo.refuseUnknown" (list $known (print $path ".") $value) }}
{{- else }}
{{- fail (printf "config.%s is no key of quorepo.toml: see docs/configuration.md" $path) }}
{{- end }}
{{- end }}
{{- end }}
{{- include "quorepo.refuseUnknown" (list (print "\n" (.Files.Get "files/config-keys.txt" | replace "\r" "")) "" .Values.config) }}
{{- include "quorepo.refuseOverlap" (list "config" .Values.config (include "quorepo.ownConfig" . | fromYaml)) }}
