{{- if not .Values.auth.existingSecret }}
{{- $name := include "respkv.name" . }}
{{- $installed := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
# `helm template` generates new secrets on every run. To apply its output, set auth.existingSecret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "respkv.labels" . }}
  annotations:
    helm.sh/resource-policy: keep  # the volumes are kept too, and may store the password
    argocd.argoproj.io/hook: Skip  # every sync would replace the secrets
data:
  password: {{ get $installed "password" | default (randAlphaNum 32 | b64enc) | quote }}
  cluster-secret: {{ get $installed "cluster-secret" | default (randAlphaNum 64 | b64enc) | quote }}
{{- end }}
