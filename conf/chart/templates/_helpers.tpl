{{/* Under an alias, .Chart.Name is the alias, which may have capitals and underscores. */}}
{{- define "respkv.name" -}}
  {{- $parts := list .Release.Name (.Chart.Name | lower | replace "_" "-") -}}
  {{- .Values.fullnameOverride | default ($parts | uniq | join "-") -}}
{{- end -}}

{{/* Selectors are immutable, and that of the released manifest has only this label. So its value names the release. */}}
{{- define "respkv.labels" -}}
  {app.kubernetes.io/name: {{ include "respkv.name" . }}}
{{- end -}}

{{- define "respkv.image" -}}
  {{- $message := print "Set image.repository to your build of conf/Dockerfile. `helm upgrade --set` discards earlier "
      "values, so always pass your values file with -f." -}}
  {{- required $message .Values.image.repository }}:{{ ternary .Chart.AppVersion .Values.image.tag (has (toString .Values.image.tag) (list "" "<nil>")) -}}
{{- end -}}

{{/* `helm upgrade --reuse-values` takes the defaults from the installed chart, which may lack this value. */}}
{{- define "respkv.updateStrategy" -}}
  {{- .Values.updateStrategy | default "RollingUpdate" -}}
{{- end -}}

{{- define "respkv.authSecret" -}}
  {{- .Values.auth.existingSecret | default (include "respkv.name" .) -}}
{{- end -}}

{{- define "respkv.tlsSecret" -}}
  {{- if .Values.tls.enabled -}}
    {{- .Values.tls.existingSecret | default (print (include "respkv.name" .) "-tls") -}}
  {{- end -}}
{{- end -}}

{{/* Formats a value for a variable. YAML reads `no` as false, and Helm would print 1000000 as 1e+06. */}}
{{- define "respkv.text" -}}
  {{- if kindIs "string" . }}{{ . }}
  {{- else if kindIs "bool" . }}{{ ternary "yes" "no" . }}
  {{- else if kindIs "slice" . }}{{ join "\n" . }}
  {{- else }}{{ toJson . }}
  {{- end -}}
{{- end -}}

{{/* Converts a Kubernetes quantity to bytes. */}}
{{- define "respkv.bytes" -}}
  {{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
      "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 -}}
  {{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
  {{- toString . | trimSuffix $unit | mulf (get $units $unit) | ceil | int64 -}}
{{- end -}}

{{/* In bytes, or empty if the chart does not set it. RocksDB does not support the option. */}}
{{- define "respkv.maxmemory" -}}
  {{- $limit := ((.Values.resources).limits).memory -}}
  {{- if and $limit .Values.maxmemoryPercent (ne ((.Values.options).engine | toString | lower) "rocksdb") -}}
    {{- divf .Values.maxmemoryPercent 100 | mulf (include "respkv.bytes" $limit) | int64 -}}
  {{- end -}}
{{- end -}}

{{/* The remaining templates are shared by the nodes and the archiver. */}}
{{- define "respkv.podSettings" -}}
automountServiceAccountToken: false
enableServiceLinks: false  # their variables would begin with RESPKV_, like the options
securityContext:
  runAsNonRoot: true
  {{- if .Values.fixedUser }}
  runAsUser: 6379
  runAsGroup: 6379
  fsGroup: 6379
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with index $.Values $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "respkv.containerSettings" -}}
image: {{ include "respkv.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{- define "respkv.tlsClientEnv" -}}
- {name: RESPKVCLI_CERT, value: /etc/respkv/tls/tls.crt}
- {name: RESPKVCLI_KEY, value: /etc/respkv/tls/tls.key}
- {name: RESPKVCLI_CACERT, value: {{ include "respkv.caFile" . }}}
- name: RESPKVCLI_SNI  # so that the certificate need not list the pods
  value: {{ .Values.tls.serverName | default (printf "%s.%s.svc" (include "respkv.name" .) .Release.Namespace) | quote }}
{{- end -}}

{{- define "respkv.caFile" -}}
  /etc/respkv/{{ if or (.Values.tls.ca).secret (.Values.tls.ca).configMap }}ca{{ else }}tls{{ end }}/ca.crt
{{- end -}}

{{- define "respkv.tlsMounts" -}}
- {name: tls, mountPath: /etc/respkv/tls, readOnly: true}
{{- if or (.Values.tls.ca).secret (.Values.tls.ca).configMap }}
- {name: ca, mountPath: /etc/respkv/ca, readOnly: true}
{{- end }}
{{- end -}}

{{- define "respkv.tlsVolumes" -}}
- name: tls  # mounted without subPath, which would hide a renewal
  secret:
    secretName: {{ include "respkv.tlsSecret" . | quote }}
    defaultMode: 288  # 0440
{{- with .Values.tls.ca }}
{{- if or .secret .configMap }}
- name: ca
  {{ ternary "secret" "configMap" (not .configMap) }}:
    {{ ternary "secretName" "name" (not .configMap) }}: {{ or .configMap .secret | quote }}
    items: [{key: {{ .key | default "ca.crt" | quote }}, path: ca.crt}]
{{- end }}
{{- end }}
{{- end -}}

{{/* Returns the installed CAs that a pod's volumes mount, or nothing. The argument is a list: namespace, volumes. */}}
{{- define "respkv.mountedCa" -}}
  {{- $volumes := dict -}}
  {{- range last . }}{{ $_ := set $volumes .name . }}{{ end -}}
  {{- with or $volumes.ca $volumes.tls -}}
    {{- $key := ((or .configMap .secret).items | default (list (dict "key" "ca.crt")) | first).key -}}
    {{- if .configMap -}}
      {{- get ((lookup "v1" "ConfigMap" (first $) .configMap.name).data | default dict) $key | trim -}}
    {{- else -}}
      {{- get ((lookup "v1" "Secret" (first $) .secret.secretName).data | default dict) $key | b64dec | trim -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
