{{- $name := include "respkv.name" . -}}
{{- $labels := include "respkv.labels" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1  # a drain leaves every shard its majority
  unhealthyPodEvictionPolicy: AlwaysAllow  # a pod that cannot serve must not block a drain
  selector:
    matchLabels: {{ $labels }}
