{{- if .Values.networkPolicy.enabled -}}
# Outgoing traffic stays open: the stores, webhooks, mirrors and imports may be anywhere.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "quorepo.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The nodes and jobs of this release reach every port.
    - from:
        - podSelector:
            matchLabels:
              {{- include "quorepo.releaseLabels" . | nindent 14 }}
    {{- with .Values.networkPolicy.otherSite }}
    - from: {{ toJson . }}
    {{- end }}
    - ports:
        - port: 7420
        - port: 7421
        {{- if .Values.ssh.enabled }}
        - port: 7425
        {{- end }}
      {{- with .Values.networkPolicy.clientsFrom }}
      from: {{ toJson . }}
      {{- end }}
    - ports:
        - port: 7422
      {{- with .Values.networkPolicy.metricsFrom }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
