{{- $name := include "respkv.name" . -}}
{{- $labels := include "respkv.labels" . -}}
{{- $grace := .Values.terminationGracePeriodSeconds | default 3600 | int -}}
{{- $founders := list -}}
{{- $join := list -}}
{{- range until (int .Values.founders) -}}
  {{- $address := printf "%s-%d.$(DOMAIN):6379" $name . -}}
  {{- $founders = append $founders (printf "%s-%d=%s" $name . $address) -}}
  {{- $join = append $join (print (ternary "rediss://" "" $.Values.tls.enabled) $address) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ .Values.nodes }}  # run `respkv node remove` before you lower this
  serviceName: {{ $name }}-peers
  # No pod is ready without its peers, so OrderedReady would wait for {{ $name }}-0 forever. This field is immutable.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ include "respkv.updateStrategy" . }}
    {{- if eq (include "respkv.updateStrategy" .) "RollingUpdate" }}
    rollingUpdate: {partition: 0}  # so that a pod which you delete gets the new revision, even out of turn
    {{- end }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{- merge (fromYaml $labels) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ $grace }}  # see preStop
      {{- include "respkv.podSettings" . | nindent 6 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $labels }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}  # use DoNotSchedule if every machine has a zone label
          labelSelector:
            matchLabels: {{ $labels }}
      containers:
        - name: respkv
          {{- include "respkv.containerSettings" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              trap exit TERM  # process 1 ignores signals that have no handler
              while [ -e /etc/respkv/maintenance/paused ]; do echo paused by {{ $name }}-maintenance; sleep 5; done
              # The volume has the node's id too, unless it is empty or a copy of another pod's.
              id=`sed -n 's/.*"node": *"\([^"]*\)".*/\1/p' /data/journal/manifest 2>/dev/null | head -n 1`
              case $id in ${POD_NAME}[!0-9]*) ;; "" | {{ $name }}-[0-9]*) id=$POD_NAME ;; esac
              RESPKV_NODE=`cat /etc/respkv/node-ids/$POD_NAME 2>/dev/null || echo $id`
              export RESPKV_NODE
              exec /opt/respkv/bin/respkv server
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: DOMAIN
              value: {{ $name }}-peers.$(POD_NAMESPACE).svc
            - name: RESPKV_HOST
              value: $(POD_NAME).$(DOMAIN)
            # The founders. Do not edit these options later: use `respkv node` and `respkv shard`.
            - name: RESPKV_CLUSTER_NODES
              value: {{ join "," $founders }}
            {{- if gt (int .Values.founders) 3 }}
            - name: RESPKV_CLUSTER_REPLICAS
              value: {{ quote .Values.founders }}
            {{- end }}
            - name: RESPKV_CLUSTER_SHARDS
              value: {{ quote .Values.shards }}
            {{- if gt (int .Values.founders) 1 }}{{/* A sole founder would try to join itself. */}}
            # Every other pod joins through a founder.
            - name: RESPKV_JOIN
              value: {{ join "," $join }}
            {{- end }}
            - name: RESPKV_ZONE  # empty if the pod lacks this label; the node then counts as a zone of its own
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - name: RESPKV_CLUSTER_SECRET_FILE  # reloaded when the Secret changes
              value: /etc/respkv/secret/cluster-secret
            - name: RESPKV_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: {{ include "respkv.authSecret" . | quote }}, key: password}
            - name: RESPKVCLI_AUTH  # for `kubectl exec ... respkv status`
              value: $(RESPKV_REQUIREPASS)
            - name: RESPKV_METRICS_PORT
              value: "9121"
            {{- with include "respkv.maxmemory" . }}
            - name: RESPKV_MAXMEMORY  # {{ $.Values.maxmemoryPercent }}% of the memory limit, so change them together; RocksDB does not support it
              value: {{ quote . }}
            {{- end }}
            - name: RESPKV_AUTO_MAX_DATA_BYTES  # a quarter of the volume; it applies only if maxmemory-policy evicts
              value: {{ div (include "respkv.bytes" .Values.storage.size) 4 | quote }}
            {{- if .Values.sentinel.enabled }}
            - {name: RESPKV_SENTINEL_PORT, value: "26379"}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: RESPKV_TLS_PORT, value: "6379"}
            - {name: RESPKV_TLS_AUTH_CLIENTS, value: {{ include "respkv.text" .Values.tls.authClients | quote }}}
            - {name: RESPKV_TLS_CERT_FILE, value: /etc/respkv/tls/tls.crt}
            - {name: RESPKV_TLS_KEY_FILE, value: /etc/respkv/tls/tls.key}
            - {name: RESPKV_TLS_CA_CERT_FILE, value: {{ include "respkv.caFile" . }}}
            - {name: RESPKVCLI_URL, value: "rediss://127.0.0.1:6379"}
            {{- include "respkv.tlsClientEnv" . | nindent 12 }}
            {{- end }}
            {{- range $option, $value := .Values.options }}
            {{- if not (kindIs "invalid" $value) }}
            - name: RESPKV_{{ $option | upper | replace "-" "_" }}
              {{- /* Kubernetes expands $(NAME), and reads $$ as $. */}}
              value: {{ include "respkv.text" $value | replace "$" "$$" | quote }}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 6379}
            - {name: cluster-view, containerPort: 7379}
            - {name: peer, containerPort: 16379}
            - {name: metrics, containerPort: 9121}
            {{- if .Values.sentinel.enabled }}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
          # /healthz does not depend on other pods, so a lost majority restarts nothing. It passes while the data is
          # loaded, however long that takes. The port opens once the node has joined and has read its journal.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30  # preStop would wait in vain for a node that hangs
          # A pod that is cut off gets no new clients; the others stay ready while one is down. A new pod is ready once it
          # has caught up, so an update or a drain waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            # The sleep lets the Service drop the pod. The node then runs until its shards can spare it, because a rolling
            # update deletes a pod even while another is down. The last 30 seconds of the grace period are for its shutdown.
            preStop:
              exec:
                command: [sh, -c, "sleep 5; exec timeout {{ sub $grace 35 }} /opt/respkv/bin/respkv node prepare-stop"]
          resources:  # a node uses about one core, and sizes its collection cache by the memory limit
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/respkv/secret, readOnly: true}
            - {name: node-ids, mountPath: /etc/respkv/node-ids, readOnly: true}
            - {name: maintenance, mountPath: /etc/respkv/maintenance, readOnly: true}
            - {name: tmp, mountPath: /tmp}  # for `respkv export` and `respkv import`
            {{- if .Values.tls.enabled }}
            {{- include "respkv.tlsMounts" . | nindent 12 }}
            {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "respkv.authSecret" . | quote }}
            defaultMode: 288  # 0440
            items: [{key: cluster-secret, path: cluster-secret}]
        - name: node-ids
          configMap: {name: {{ $name }}-node-ids}
        - name: maintenance
          configMap: {name: {{ $name }}-maintenance}
        - name: tmp
          emptyDir: {}
        {{- if .Values.tls.enabled }}
        {{- include "respkv.tlsVolumes" . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "respkv.text" .Values.storage.size | quote }}}
