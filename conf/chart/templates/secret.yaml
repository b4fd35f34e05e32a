{{- $name := include "respkv.name" . -}}
{{- if not (or .Values.auth.existingSecret (lookup "v1" "Secret" .Release.Namespace $name)) -}}
# `helm template` generates new secrets on every run. To apply its output, set auth.existingSecret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "respkv.labels" . }}
  annotations:
    # Helm does not manage a hook's object later, so a rollback cannot undo a rotation, and an uninstall keeps it.
    helm.sh/hook: pre-install,pre-upgrade
    argocd.argoproj.io/hook: Skip  # every sync would replace the secrets
data:
  password: {{ randAlphaNum 32 | b64enc | quote }}
  cluster-secret: {{ randAlphaNum 64 | b64enc | quote }}
{{- end }}
