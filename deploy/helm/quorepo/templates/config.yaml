apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorepo.metadata" (list . "-config") | nindent 2 }}
data:
  quorepo.toml: |
    {{- include "quorepo.toml" . | trim | nindent 4 }}
