{{- $name := include "quorepo.fullname" . -}}
# The record that a cluster exists. The nodes fill it, and empty pods found no cluster over it.
# The chart renders no data, so no upgrade, rollback or sync takes the content away.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorepo.metadata" (list . "-cluster") | nindent 2 }}
  annotations:
    {{- include "quorepo.keep" . | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-cluster]
    verbs: [get, update]
  {{- if kindIs "invalid" .Values.keepClaims }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    # An empty list would allow all claims.
    resourceNames:
      {{- range until (max 1 (int .Values.replicas) | int) }}
      - data-{{ $name }}-{{ . }}
      {{- end }}
    verbs: [get, update]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace | quote }}
