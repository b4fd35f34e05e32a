# The archiver, which continuously backs up the cluster of kubernetes.yaml to S3. It belongs in the same namespace, and
# needs the Secret `respkv-backup` with the AWS_* variables.
#
# Set `image` and the destination before you apply this file.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: respkv-backup
  # Not the nodes' label, by which their Services and their disruption budget select pods.
  labels: {app.kubernetes.io/name: respkv-backup}
spec:
  # A destination has one archiver. If pods overlap after an eviction, the new one is refused and restarts.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {app.kubernetes.io/name: respkv-backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: respkv-backup}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false  # their variables would begin with RESPKV_, like the options
      securityContext:
        runAsNonRoot: true
        runAsUser: 6379
        runAsGroup: 6379
        fsGroup: 6379
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        # No probes: the archiver retries by itself, and the nodes report the age of the backup.
        - name: archiver
          image: respkv:0.11.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - backup
            - run
            - "s3://bucket/prefix"  # or a directory on a volume that you mount
            - --url=redis://respkv:6379  # any ready node, which names the others
            - --base-every=1d
            - --log-format=json
          env:
            - name: RESPKVCLI_AUTH
              valueFrom:
                secretKeyRef: {name: "respkv", key: password}
          envFrom:
            - secretRef: {name: "respkv-backup"}  # the AWS_* variables
          resources:  # its memory does not grow with the data, but that of a restore in this pod does
            limits:
              memory: 512Mi
            requests:
              cpu: 250m
          volumeMounts:
            - {name: tmp, mountPath: /tmp}  # for `respkv restore`, `backup verify` and `backup changes`
      volumes:
        - name: tmp
          emptyDir: {}
# Generated from the Helm chart in conf/chart; checksum 6bb2416f3bfa.
