{{- /* Refuses changes that would harm the installed cluster. It renders nothing. Offline, `lookup` finds nothing. */ -}}
{{- $name := include "respkv.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $kubectl := print "kubectl -n " $namespace -}}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name -}}
{{- $idMap := lookup "v1" "ConfigMap" $namespace (print $name "-node-ids") -}}
{{- $ids := $idMap.data | default dict -}}
{{- $stop := print "stop all nodes with `" $kubectl " delete pod,statefulset -l app.kubernetes.io/name=" $name
    " --grace-period=30 --cascade=foreground`, which keeps the volumes, and upgrade again." -}}

{{- /* The name. Unlike the StatefulSet and the node ids, NAME-maintenance exists exactly as long as the release. */ -}}
{{- if and .Release.IsUpgrade (not $set) -}}
  {{- range (lookup "v1" "ConfigMap" $namespace "").items -}}
    {{- $annotations := .metadata.annotations | default dict -}}
    {{- $oldName := trimSuffix "-maintenance" .metadata.name -}}
    {{- if and (ne $oldName $name) (eq (get $annotations "meta.helm.sh/release-name") $.Release.Name)
        (eq (get $annotations "respkv/chart") (dir $.Template.BasePath)) -}}
      {{- fail (print "The name cannot change to " $name ", because an empty cluster would replace this one. "
          "Set fullnameOverride=" $oldName ".") -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* The installed nodes, founders and shards. Without the StatefulSet, they still apply to its volumes. */ -}}
{{- $installed := dict -}}
{{- if $set -}}
  {{- $env := dict -}}
  {{- range (first $set.spec.template.spec.containers).env }}{{ $_ := set $env .name .value }}{{ end -}}
  {{- $installed = dict "nodes" $set.spec.replicas "shards" $env.RESPKV_CLUSTER_SHARDS
      "founders" (get $env "RESPKV_CLUSTER_NODES" | splitList "," | len) -}}
{{- else if $idMap -}}
  {{- $recorded := dig "metadata" "annotations" "respkv/cluster" "{}" $idMap | fromJson -}}
  {{- range until (int $recorded.nodes) -}}
    {{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) -}}
      {{- $installed = $recorded -}}
    {{- end -}}
  {{- end -}}
  {{- if and $ids $recorded (not $installed) -}}
    {{- fail (print "The node ids of an earlier cluster remain, but its volumes are gone. Run `" $kubectl
        " delete configmap " $name "-node-ids`.") -}}
  {{- end -}}
{{- end -}}

{{- if $installed -}}
  {{- range $key := list "founders" "shards" -}}
    {{- if ne (int (get $installed $key)) (int (index $.Values $key)) -}}
      {{- fail (print $key " cannot change once the cluster has volumes. Set " $key "=" (get $installed $key)
          ", and resize the cluster with the value nodes and `respkv shard`.") -}}
    {{- end -}}
  {{- end -}}

  {{- /* A pod that is not ready may still be a member, so the user confirms the removal. Ids are never reused. */ -}}
  {{- $last := sub $installed.nodes 1 -}}
  {{- $pod := printf "%s-%d" $name $last -}}
  {{- $id := get $ids $pod | default $pod -}}
  {{- $remove := print "Run `" $kubectl " exec -it " $name "-0 -- /opt/respkv/bin/respkv node remove " $id "`, and "
      "then upgrade with nodes=" $last " and removedNode=" $id ". To keep all nodes, set nodes=" $installed.nodes "." -}}
  {{- if not $set -}}
    {{- $remove = print "The volumes belong to a cluster of " $installed.nodes " nodes. Set nodes=" $installed.nodes
        ". Or, to discard all its data, delete the claims data-" $name "-0 to data-" $pod "." -}}
  {{- end -}}
  {{- if lt (int .Values.nodes) $last -}}
    {{- fail (print "nodes can be lowered only by one at a time. " $remove) -}}
  {{- else if eq (int .Values.nodes) $last -}}
    {{- if ne (toString .Values.removedNode) $id -}}
      {{- fail (print "Without its pod, " $id " would still count towards the majority. " $remove) -}}
    {{- end -}}
    {{- range ((lookup "v1" "Pod" $namespace $pod).status).conditions -}}
      {{- if and (eq .type "Ready") (eq .status "True") -}}
        {{- fail (print "The pod " $pod " is still ready, so its node has not been removed. " $remove) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- range untilStep (int $installed.nodes) (int .Values.nodes) 1 -}}
    {{- $pod := printf "%s-%d" $name . -}}
    {{- if eq (get $ids $pod | default $pod) (toString $.Values.removedNode) -}}
      {{- fail (print "The id " $.Values.removedNode " was removed and cannot be used again. Delete the claim data-" $pod
          ", and give " $pod " a new id in the ConfigMap " $name "-node-ids.") -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* A rolling update deletes the highest outdated pod, whatever the state of those below it. That is safe only if the
    pod's own preStop hook waits for them. */ -}}
{{- if and (eq (include "respkv.updateStrategy" .) "RollingUpdate") (ge (int $installed.nodes) 3) -}}
  {{- $down := "" -}}
  {{- range until (min $installed.nodes .Values.nodes | int) -}}
    {{- $podName := printf "%s-%d" $name . -}}
    {{- $pod := lookup "v1" "Pod" $namespace $podName -}}
    {{- $ready := false -}}
    {{- range ($pod.status).conditions -}}
      {{- $ready = or $ready (and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp)) -}}
    {{- end -}}
    {{- if not $ready -}}
      {{- $down = $podName -}}
    {{- else if $down -}}
      {{- $node := first $pod.spec.containers -}}
      {{- if or (not (toJson $node.lifecycle | contains "prepare-stop")) (regexMatch ":v?0\\.10\\.[^/]*$" $node.image) -}}
        {{- fail (print "The pod " $down " is not ready, and " $podName " comes from an earlier chart or image, so it would "
            "stop without waiting for a majority. Upgrade when all pods are ready, or set updateStrategy=OnDelete.") -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* The Secrets' keys. A Secret that is missing may yet be created, by a parent chart or by cert-manager. */ -}}
{{- $authName := include "respkv.authSecret" . -}}
{{- $authSecret := lookup "v1" "Secret" $namespace $authName -}}
{{- $auth := $authSecret.data | default dict -}}
{{- if and $authSecret (not (and $auth.password (get $auth "cluster-secret"))) -}}
  {{- fail (print "The Secret " $authName " needs the keys password and cluster-secret. Add the missing one.") -}}
{{- end -}}
{{- $tlsName := include "respkv.tlsSecret" . -}}
{{- $tls := dict -}}
{{- if $tlsName }}{{ $tls = (lookup "v1" "Secret" $namespace $tlsName).data | default dict }}{{ end -}}
{{- if and (get $tls "tls.crt") (not (or (get $tls "ca.crt") (.Values.tls.ca).secret (.Values.tls.ca).configMap)) -}}
  {{- fail (print "The Secret " $tlsName " lacks ca.crt, with which nodes verify each other. Add it, or name another "
      "source in tls.ca.") -}}
{{- end -}}

{{- if $set -}}
  {{- /* Storage. The API server would refuse this too, but only after Helm has changed other objects. */ -}}
  {{- $claim := (first $set.spec.volumeClaimTemplates).spec -}}
  {{- $size := $claim.resources.requests.storage -}}
  {{- $class := get $claim "storageClassName" -}}
  {{- if or (ne (include "respkv.bytes" $size) (include "respkv.bytes" .Values.storage.size))
      (ne $class (get .Values.storage "className")) -}}
    {{- fail (print "A StatefulSet's storage is immutable. Set storage.size=" $size " and storage.className="
        (quote $class) ". Or run `" $kubectl " delete statefulset " $name " --cascade=orphan`, which keeps the pods, "
        "and upgrade again. That affects only new volumes, so also expand the claims data-" $name "-*. If a wrong "
        "class left claims Pending, delete those claims and their pods after the upgrade.") -}}
  {{- end -}}
{{- end -}}

{{- /* Credentials. A restarted node must still reach the others, which may have outlived their StatefulSet. */ -}}
{{- $running := ($set.spec).template -}}
{{- range until (int $installed.nodes) -}}
  {{- $running = or $running (lookup "v1" "Pod" $namespace (printf "%s-%d" $name .)) -}}
{{- end -}}
{{- if $running -}}
  {{- $mounted := dict -}}
  {{- range $running.spec.volumes }}{{ $_ := set $mounted .name (.secret).secretName }}{{ end -}}
  {{- if ne (hasKey $mounted "tls") .Values.tls.enabled -}}
    {{- fail (print "tls.enabled cannot change while the cluster runs, because nodes with and without TLS cannot "
        "connect. Restore it, or " $stop) -}}
  {{- end -}}
  {{- if $tlsName -}}
    {{- $old := include "respkv.mountedCa" (list $namespace $running.spec.volumes) -}}
    {{- $new := include "respkv.mountedCa" (list $namespace (include "respkv.tlsVolumes" . | fromYamlArray)) -}}
    {{- if and $old (ne $old $new) -}}
      {{- fail (print "The new source of ca.crt differs from the one of the running nodes, which could split the cluster. "
          "Give both the same ca.crt, with all CAs in use, or " $stop) -}}
    {{- end -}}
  {{- end -}}
  {{- $mountedAuth := (lookup "v1" "Secret" $namespace $mounted.secret).data | default dict -}}
  {{- if and (not $mountedAuth) (or (ne $authName $mounted.secret) (not .Values.auth.existingSecret)) -}}
    {{- fail (print "The nodes' Secret " $mounted.secret " is missing, and new secrets could split the cluster. "
        "Restore it, or " $stop) -}}
  {{- end -}}
  {{- range $key := list "password" "cluster-secret" -}}
    {{- if ne (get $auth $key) (get $mountedAuth $key) -}}
      {{- fail (print "The Secret " $authName " lacks the " $key " of " $mounted.secret ", so restarted nodes could not "
          "authenticate to the others. Copy it, and rotate it later as docs/kubernetes.md describes. Or set "
          "auth.existingSecret=" $mounted.secret ".") -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Options that a restart of one pod at a time cannot change. The defaults are the server's. */ -}}
{{- if $running -}}
  {{- $env := dict -}}
  {{- range $running.spec.containers }}{{ range .env }}{{ $_ := set $env .name .value }}{{ end }}{{ end -}}
  {{- $options := .Values.options | default dict -}}
  {{- $timeout := $env.RESPKV_ELECTION_TIMEOUT_MS | default 500 | int -}}
  {{- if ne $timeout (get $options "election-timeout-ms" | default 500 | int) -}}
    {{- fail (print "Nodes with different election timeouts cannot connect. Set options.election-timeout-ms=" $timeout
        ", or " $stop) -}}
  {{- end -}}
  {{- $oldEngine := $env.RESPKV_ENGINE | default "bitcask" | lower -}}
  {{- $newEngine := $options.engine | default "bitcask" | toString | lower -}}
  {{- $maintenance := (lookup "v1" "ConfigMap" $namespace (print $name "-maintenance")).data | default dict -}}
  {{- if and (ne $oldEngine $newEngine) (not (hasKey $maintenance "paused")) -}}
    {{- fail (print "The engine must match the data. Set options.engine=" $oldEngine ". Or, with downtime, add the key "
        "paused to the ConfigMap " $name "-maintenance, upgrade, delete the pods with --grace-period=30, run "
        "`respkv convert /data --to " $newEngine "` in each, and remove the key.") -}}
  {{- end -}}
{{- end -}}
