{{- $scaling := include "claimlock.autoscaling" . | fromJson }}
{{- $most := empty $scaling.enabled | ternary (include "claimlock.replicas" .) $scaling.maxReplicas | int }}
{{- if and .Values.podDisruptionBudget.enabled (or $scaling.external (gt $most 1)) -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "claimlock.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: {{ toJson .Values.podDisruptionBudget.maxUnavailable }}
  {{- /* A store outage makes every pod unready, which must not block node drains. */}}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "claimlock.selectorLabels" . | nindent 6 }}
{{- end }}
