{{- /* Refuses values that the schema cannot reject, or not with a remedy. It renders nothing. */ -}}
{{- $name := include "respkv.name" . -}}

{{- /* A pod's revision label has the name and 11 more characters, and at most 63 in all. */ -}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,50}[a-z0-9])?$" $name) -}}
  {{- fail (print "The name " $name " must start with a letter, and have at most 52 letters, digits and hyphens. "
      "Choose another release name, or set fullnameOverride.") -}}
{{- end -}}

{{- if lt (int .Values.nodes) (int .Values.founders) -}}
  {{- fail (print "nodes cannot be below the " .Values.founders " founders. Raise nodes, or for a new cluster without "
      "fault tolerance, set founders=1.") -}}
{{- else if and (eq (int .Values.founders) 1) (gt (int .Values.nodes) 1) -}}
  {{- fail (print "A cluster with one founder cannot grow, because that pod would start an empty cluster if it lost its "
      "volume. Set nodes=1, or install a release with founders=3 and copy the data with `respkv import`.") -}}
{{- end -}}

{{- with ((.Values.resources).limits).memory -}}
  {{- if lt (include "respkv.bytes" . | int64) (include "respkv.bytes" "128Mi" | int64) -}}
    {{- fail (print "resources.limits.memory is " . ", but a node needs at least 128Mi. Use a value such as 2Gi.") -}}
  {{- end -}}
  {{- $request := ($.Values.resources.requests).memory | default . -}}
  {{- if gt (include "respkv.bytes" $request | int64) (include "respkv.bytes" . | int64) -}}
    {{- fail (print "The memory request exceeds the limit of " . ". Raise resources.limits.memory.") -}}
  {{- end -}}
{{- end -}}

{{- if lt (include "respkv.bytes" .Values.storage.size | int64) (include "respkv.bytes" "1Mi" | int64) -}}
  {{- fail (print "storage.size is " .Values.storage.size " bytes. Use a value such as 10Gi.") -}}
{{- end -}}

{{- if .Values.backup.enabled -}}
  {{- if not .Values.backup.destination -}}
    {{- fail "The backup has no destination. Set backup.destination, such as s3://BUCKET/PREFIX." -}}
  {{- else if and (hasPrefix "/" .Values.backup.destination) (not .Values.backup.existingClaim) -}}
    {{- fail "backup.destination is a directory, which needs a volume. Set backup.existingClaim." -}}
  {{- end -}}
{{- end -}}

{{- if and (.Values.tls.ca).secret (.Values.tls.ca).configMap -}}
  {{- fail "The CAs come from one object. Remove tls.ca.secret or tls.ca.configMap." -}}
{{- end -}}

{{- /* YAML reads 1.10 as 1.1, 0770 as 504, and on as true. The integers of --set are exact, and have another kind. */ -}}
{{- $unquoted := "YAML has read it as a number or a boolean, which may have changed it. Put it in quotes." -}}
{{- if kindIs "float64" .Values.image.tag -}}
  {{- fail (print "image.tag is text, but " $unquoted) -}}
{{- end -}}

{{- if hasKey (.Values.podLabels | default dict) "app.kubernetes.io/name" -}}
  {{- fail "The chart selects its pods by app.kubernetes.io/name. Remove that label from podLabels." -}}
{{- end -}}

{{- /* The options that the chart controls, as patterns, each with its remedy. */ -}}
{{- $controlled := dict
    "dir|bind|host|join|(cluster-|peer-|metrics-)?port" "The pods and Services depend on its value."
    "node" (print "Use the ConfigMap " $name "-node-ids.")
    "zone" "It comes from the pod's label topology.kubernetes.io/zone."
    "cluster-(id|nodes|replicas|shards)" "Use nodes, founders and shards."
    "(requirepass|cluster-(alternate-)?secret)(-file)?" "Use auth.existingSecret."
    "tls-(port|cluster|cluster-port|auth-clients|(cert|key|ca-cert)-file)" "Use the values under tls."
    "auto-max-data-bytes" "It follows storage.size. Use max-data-bytes."
    "sentinel-port" "Use sentinel.enabled." -}}
{{- if include "respkv.maxmemory" . -}}
  {{- $_ := set $controlled "maxmemory" "Use maxmemoryPercent, or set that to 0 to allow this option." -}}
{{- end -}}
{{- $options := keys (.Values.options | default dict) -}}
{{- range .Values.extraEnv -}}
  {{- if has .name (list "POD_NAME" "POD_NAMESPACE" "DOMAIN" "RESPKVCLI_AUTH") -}}
    {{- fail (print "The chart sets the variable " .name ". Remove it from extraEnv.") -}}
  {{- else if has .name (list "RESPKV_ENGINE" "RESPKV_ELECTION_TIMEOUT_MS") -}}
    {{- fail (print "The chart cannot check " .name " in extraEnv. Set it under options.") -}}
  {{- else if hasPrefix "RESPKV_" .name -}}
    {{- $options = append $options (.name | trimPrefix "RESPKV_" | lower | replace "_" "-") -}}
  {{- end -}}
{{- end -}}
{{- range $option := $options -}}
  {{- range $pattern, $remedy := $controlled -}}
    {{- if regexMatch (printf "^(%s)$" $pattern) $option -}}
      {{- fail (print "The chart controls the option " $option ", so remove it from options and extraEnv. " $remedy) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* A node would only log a misspelled option. options.txt is generated together with the manifests. */ -}}
{{- $known := .Files.Get "options.txt" | trim | replace "\r" "" | splitList "\n" -}}
{{- range $option, $value := .Values.options -}}
  {{- if has (print $option " text") $known -}}
    {{- if or (kindIs "float64" $value) (kindIs "bool" $value) -}}
      {{- fail (print "The option " $option " is text, but " $unquoted) -}}
    {{- end -}}
  {{- else if not (has $option $known) -}}
    {{- fail (print "There is no option " $option ". Use a name from docs/reference/options.md.") -}}
  {{- end -}}
{{- end -}}
