{{- /*
Removes the surplus members before Kubernetes stops their pods. The Job itself compares `replicas`
with the running StatefulSet, because a rollback and Argo CD use a rendering that cannot know it.
*/ -}}
{{- define "quorepo.shrinkMetadata" -}}
{{ include "quorepo.metadata" (list (first .) "-shrink") }}
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- $name := include "quorepo.fullname" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "quorepo.shrinkMetadata" (list . 0) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "quorepo.shrinkMetadata" (list . 0) | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "quorepo.shrinkMetadata" (list . 1) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-shrink
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-shrink
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "quorepo.shrinkMetadata" (list . 2) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "quorepo.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: shrink
    spec:
      {{- include "quorepo.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-shrink
      restartPolicy: Never
      containers:
        - name: quorepo
          {{- include "quorepo.container" . | nindent 10 }}
          args:
            - node
            - shrink
            - --to={{ .Values.replicas }}
            - --prefix={{ $name }}-
            - --statefulset={{ $name }}
            - --endpoint={{ include "quorepo.apiHost" . }}:{{ .Values.service.api.port }}
            - --token-file=/etc/quorepo/admin/admin-token
            - --ca-file=/etc/quorepo/admin/ca.pem
            - --yes
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: admin, mountPath: /etc/quorepo/admin, readOnly: true}
      volumes:
        - {{ include "quorepo.adminVolume" . | indent 10 | trim }}
