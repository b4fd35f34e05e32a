{{- $name := include "respkv.name" . -}}
{{- $labels := include "respkv.labels" . -}}
# Stable names for the pods: {{ $name }}-0.{{ $name }}-peers and so on.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{ $labels }}
spec:
  clusterIP: None
  # A pod becomes ready only after it has reached its peers, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: cluster-view, port: 7379, targetPort: cluster-view}
    - {name: peer, port: 16379, targetPort: peer}
    - {name: metrics, port: 9121, targetPort: metrics}
    {{- if .Values.sentinel.enabled }}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    {{- end }}
---
# One address for clients. Any ready pod accepts any command.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: client, port: 6379, targetPort: client}
    {{- if .Values.sentinel.enabled }}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    {{- end }}
