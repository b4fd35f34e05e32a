{{- if .Values.backup.enabled -}}
{{- $name := include "respkv.name" . -}}
{{- $backup := .Values.backup -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  # Not the nodes' label, by which their Services and their disruption budget select pods.
  labels: {app.kubernetes.io/name: {{ $name }}-backup}
spec:
  # A destination has one archiver. If pods overlap after an eviction, the new one is refused and restarts.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}-backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}-backup}
    spec:
      terminationGracePeriodSeconds: 30
      {{- include "respkv.podSettings" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        # No probes: the archiver retries by itself, and the nodes report the age of the backup.
        - name: archiver
          {{- include "respkv.containerSettings" . | nindent 10 }}
          args:
            - backup
            - run
            - {{ quote $backup.destination }}  # or a directory on a volume that you mount
            - --url={{ ternary "rediss" "redis" .Values.tls.enabled }}://{{ $name }}:6379  # any ready node, which names the others
            {{- with $backup.retention }}
            - --retention={{ . }}
            {{- end }}
            - --base-every={{ $backup.baseEvery }}
            - --log-format=json
          env:
            - name: RESPKVCLI_AUTH
              valueFrom:
                secretKeyRef: {name: {{ include "respkv.authSecret" . | quote }}, key: password}
            {{- if .Values.tls.enabled }}
            {{- include "respkv.tlsClientEnv" . | nindent 12 }}
            {{- end }}
          {{- with $backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}  # the AWS_* variables
          {{- end }}
          resources:  # its memory does not grow with the data, but that of a restore in this pod does
            {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}  # for `respkv restore`, `backup verify` and `backup changes`
            {{- if .Values.tls.enabled }}
            {{- include "respkv.tlsMounts" . | nindent 12 }}
            {{- end }}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if .Values.tls.enabled }}
        {{- include "respkv.tlsVolumes" . | nindent 8 }}
        {{- end }}
        {{- with $backup.existingClaim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
