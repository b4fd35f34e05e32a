{{- $name := include "respkv.name" . -}}
{{- $labels := include "respkv.labels" . -}}
# A new volume's node id is its pod's name, unless it is overridden here. The id of a removed node cannot be used again, so a
# pod that returns after `respkv node remove` or `respkv recover` needs an entry, such as `{{ $name }}-3: {{ $name }}-3b`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-node-ids
  labels: {{ $labels }}
  annotations:  # for a later `helm install` over the same volumes
    helm.sh/resource-policy: keep
    respkv/cluster: {{ pick .Values "nodes" "founders" "shards" | toJson | squote }}
data: {}
---
# While this has the key `paused`, a new pod waits instead of starting its node, so that `respkv recover` can use its
# volume. Running nodes are not affected.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-maintenance
  labels: {{ $labels }}
  annotations:  # lets `helm upgrade` detect a changed name
    respkv/chart: {{ dir .Template.BasePath }}
data: {}
