{{- /*
Before Kubernetes touches a pod, this Job lets the new image judge the new configuration and the level, and then
removes the surplus members. The Job itself compares `replicas` with the running StatefulSet, because
a rollback and Argo CD use a rendering that cannot know it. The last Job stays, for its log.
*/ -}}
{{- define "quorepo.shrinkMetadata" -}}
{{ include "quorepo.metadata" (list (first .) "-shrink") }}
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation{{ if lt (last .) 2 }},hook-succeeded{{ end }}
{{- end }}
{{- $name := include "quorepo.fullname" . -}}
{{- /* A node's environment, but the pod must not wait for an object that this upgrade brings. */ -}}
{{- $node := include "quorepo.nodeEnv" (list . (print $name "-0")) | fromYaml -}}
{{- range concat $node.env ($node.envFrom | default list) -}}
{{- range list .secretRef (.valueFrom).secretKeyRef (.valueFrom).configMapKeyRef | compact -}}
{{- $_ := set . "optional" true -}}
{{- end -}}
{{- end -}}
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
        {{- merge (dict "app.kubernetes.io/component" "shrink") (include "quorepo.releaseLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- with omit .Values.podAnnotations "quorepo.toml" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        quorepo.toml: |
          {{- include "quorepo.toml" . | trim | nindent 10 }}
    spec:
      {{- include "quorepo.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-shrink
      restartPolicy: Never
      initContainers:
        - name: config
          {{- include "quorepo.container" . | nindent 10 }}
          # Without --files it reads no secret, certificate or volume.
          args: [config, validate]
          {{- toYaml $node | nindent 10 }}
          resources: &resources
            requests: {cpu: 100m, memory: 128Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: config, mountPath: /etc/quorepo/config, readOnly: true}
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
          resources: *resources
          volumeMounts:
            - {name: admin, mountPath: /etc/quorepo/admin, readOnly: true}
      volumes:
        - {{ include "quorepo.configVolume" . | indent 10 | trim }}
        - {{ include "quorepo.adminVolume" . | indent 10 | trim }}
