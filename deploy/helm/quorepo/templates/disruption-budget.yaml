# One pod at a time, whatever `replicas` is: a new member that still catches up has no vote.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "quorepo.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "quorepo.nodeLabels" . | nindent 6 }}
