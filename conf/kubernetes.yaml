# A three-node respkv cluster. docs/kubernetes.md explains how to create the Secret, scale the cluster and upgrade it.
#
# Set `image` to your build of the container image before you apply this file.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: respkv
  labels: {app.kubernetes.io/name: respkv}
spec:
  maxUnavailable: 1  # a drain leaves every shard its majority
  unhealthyPodEvictionPolicy: AlwaysAllow  # a pod that cannot serve must not block a drain
  selector:
    matchLabels: {app.kubernetes.io/name: respkv}
---
# A new volume's node id is its pod's name, unless it is overridden here. The id of a removed node cannot be used again, so a
# pod that returns after `respkv node remove` or `respkv recover` needs an entry, such as `respkv-3: respkv-3b`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: respkv-node-ids
  labels: {app.kubernetes.io/name: respkv}
  annotations:  # for a later `helm install` over the same volumes
    helm.sh/resource-policy: keep
    respkv/cluster: '{"founders":3,"nodes":3,"shards":1}'
data: {}
---
# While this has the key `paused`, a new pod waits instead of starting its node, so that `respkv recover` can use its
# volume. Running nodes are not affected.
apiVersion: v1
kind: ConfigMap
metadata:
  name: respkv-maintenance
  labels: {app.kubernetes.io/name: respkv}
  annotations:  # lets `helm upgrade` detect a changed name
    respkv/chart: respkv
data: {}
---
# Stable names for the pods: respkv-0.respkv-peers and so on.
apiVersion: v1
kind: Service
metadata:
  name: respkv-peers
  labels: {app.kubernetes.io/name: respkv}
spec:
  clusterIP: None
  # A pod becomes ready only after it has reached its peers, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: respkv}
  ports:
    - {name: cluster-view, port: 7379, targetPort: cluster-view}
    - {name: peer, port: 16379, targetPort: peer}
    - {name: metrics, port: 9121, targetPort: metrics}
---
# One address for clients. Any ready pod accepts any command.
apiVersion: v1
kind: Service
metadata:
  name: respkv
  labels: {app.kubernetes.io/name: respkv}
spec:
  selector: {app.kubernetes.io/name: respkv}
  ports:
    - {name: client, port: 6379, targetPort: client}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: respkv
  labels: {app.kubernetes.io/name: respkv}
spec:
  replicas: 3  # run `respkv node remove` before you lower this
  serviceName: respkv-peers
  # No pod is ready without its peers, so OrderedReady would wait for respkv-0 forever. This field is immutable.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 0}  # so that a pod which you delete gets the new revision, even out of turn
  selector:
    matchLabels: {app.kubernetes.io/name: respkv}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: respkv
    spec:
      terminationGracePeriodSeconds: 3600  # see preStop
      automountServiceAccountToken: false
      enableServiceLinks: false  # their variables would begin with RESPKV_, like the options
      securityContext:
        runAsNonRoot: true
        runAsUser: 6379
        runAsGroup: 6379
        fsGroup: 6379
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: respkv}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway  # use DoNotSchedule if every machine has a zone label
          labelSelector:
            matchLabels: {app.kubernetes.io/name: respkv}
      containers:
        - name: respkv
          image: respkv:0.11.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - sh
            - -c
            - |
              trap exit TERM  # process 1 ignores signals that have no handler
              while [ -e /etc/respkv/maintenance/paused ]; do echo paused by respkv-maintenance; sleep 5; done
              # The volume has the node's id too, unless it is empty or a copy of another pod's.
              id=`sed -n 's/.*"node": *"\([^"]*\)".*/\1/p' /data/journal/manifest 2>/dev/null | head -n 1`
              case $id in ${POD_NAME}[!0-9]*) ;; "" | respkv-[0-9]*) id=$POD_NAME ;; esac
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
              value: respkv-peers.$(POD_NAMESPACE).svc
            - name: RESPKV_HOST
              value: $(POD_NAME).$(DOMAIN)
            # The founders. Do not edit these options later: use `respkv node` and `respkv shard`.
            - name: RESPKV_CLUSTER_NODES
              value: respkv-0=respkv-0.$(DOMAIN):6379,respkv-1=respkv-1.$(DOMAIN):6379,respkv-2=respkv-2.$(DOMAIN):6379
            - name: RESPKV_CLUSTER_SHARDS
              value: "1"
            # Every other pod joins through a founder.
            - name: RESPKV_JOIN
              value: respkv-0.$(DOMAIN):6379,respkv-1.$(DOMAIN):6379,respkv-2.$(DOMAIN):6379
            - name: RESPKV_ZONE  # empty if the pod lacks this label; the node then counts as a zone of its own
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - name: RESPKV_CLUSTER_SECRET_FILE  # reloaded when the Secret changes
              value: /etc/respkv/secret/cluster-secret
            - name: RESPKV_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: "respkv", key: password}
            - name: RESPKVCLI_AUTH  # for `kubectl exec ... respkv status`
              value: $(RESPKV_REQUIREPASS)
            - name: RESPKV_METRICS_PORT
              value: "9121"
            - name: RESPKV_MAXMEMORY  # 40% of the memory limit, so change them together; RocksDB does not support it
              value: "858993459"
            - name: RESPKV_AUTO_MAX_DATA_BYTES  # a quarter of the volume; it applies only if maxmemory-policy evicts
              value: "2684354560"
          ports:
            - {name: client, containerPort: 6379}
            - {name: cluster-view, containerPort: 7379}
            - {name: peer, containerPort: 16379}
            - {name: metrics, containerPort: 9121}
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
                command: [sh, -c, "sleep 5; exec timeout 3565 /opt/respkv/bin/respkv node prepare-stop"]
          resources:  # a node uses about one core, and sizes its collection cache by the memory limit
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/respkv/secret, readOnly: true}
            - {name: node-ids, mountPath: /etc/respkv/node-ids, readOnly: true}
            - {name: maintenance, mountPath: /etc/respkv/maintenance, readOnly: true}
            - {name: tmp, mountPath: /tmp}  # for `respkv export` and `respkv import`
      volumes:
        - name: secret
          secret:
            secretName: "respkv"
            defaultMode: 288  # 0440
            items: [{key: cluster-secret, path: cluster-secret}]
        - name: node-ids
          configMap: {name: respkv-node-ids}
        - name: maintenance
          configMap: {name: respkv-maintenance}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: "10Gi"}
# Generated from the Helm chart in conf/chart; checksum a8d9506a7544.
