# Gives each pod its name. The pods must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorepo.metadata" (list . "-peers") | nindent 2 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "quorepo.nodeLabels" . | nindent 4 }}
  ports:
    - {name: metrics, port: 7422, targetPort: metrics}
    - {name: peer, port: 7423, targetPort: peer}
    - {name: raft, port: 7424, targetPort: raft}
{{- range $port, $suffix := dict "git" "" "api" "-api" }}
{{- $service := get $.Values.service $port }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "quorepo.metadata" (list $ $suffix) | nindent 2 }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "quorepo.nodeLabels" $ | nindent 4 }}
  ports:
    - {name: https-{{ $port }}, port: {{ $service.port }}, targetPort: {{ $port }}, appProtocol: https}
    {{- if and (eq $port "git") $.Values.ssh.enabled }}
    - {name: ssh, port: {{ $.Values.ssh.port }}, targetPort: ssh}
    {{- end }}
{{- end }}
