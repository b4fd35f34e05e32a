{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "respkv.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (dict "app.kubernetes.io/name" $name) (.Values.serviceMonitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "respkv.labels" . }}
  endpoints:
    - port: metrics  # only the headless Service has it, so each pod is scraped once, ready or not
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: respkv}
        - {action: replace, targetLabel: service, replacement: {{ $name }}}
        # A pod's address changes at every restart, which would start new series.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
