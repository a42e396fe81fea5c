apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: baftd
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: baftd
  # A rolling update to another protocol would leave running jobs without a daemon. See docs/upgrades.md.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels:
        app.kubernetes.io/name: baftd
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7413"
    spec:
      nodeSelector:
        baftd: enabled
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      # When a node shuts down, the kubelet stops critical pods after the trainers.
      priorityClassName: system-node-critical
      # Keep this above the time of a final save, which `baftd status` shows.
      terminationGracePeriodSeconds: 660
      serviceAccountName: baftd
      automountServiceAccountToken: false
      # A Service named baftd-something would add BAFTD_* variables, which baftd rejects as unknown settings.
      enableServiceLinks: false
      securityContext:
        runAsUser: 741
        runAsGroup: 741
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The kubelet creates directories and secret files for root, and baftd refuses a key that others can read.
        - name: prepare
          image: baftd
          command:
            - sh
            - -ec
            - |
              install -d -o 741 -g 741 -m 755 /run/baftd /baftd/shm
              install -d -o 741 -g 741 -m 700 /var/lib/baftd /secrets/keys
              install -o 741 -g 741 -m 600 /secret/node.key /secret/allowed /secret/redis-password /secrets/keys
              install -o 741 -g 741 -m 600 /secret/redis-ca.pem /secrets/keys
              chown 741:741 /checkpoints || echo "UID 741 must be able to write to the checkpoints volume" >&2
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN, DAC_OVERRIDE, FOWNER]
          resources:
            requests: {cpu: 10m, memory: 16Mi}
          volumeMounts:
            - {name: run, mountPath: /run/baftd}
            - {name: slots, mountPath: /baftd/shm}
            - {name: state, mountPath: /var/lib/baftd}
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: secrets, mountPath: /secrets}
        - name: domain
          image: baftd
          command: [python3, /etc/baftd/node_domain.py, /api, /node/baftd.toml]
          # The first of these labels that the node has names its failure domain.
          args:
            - baftd/domain
            - fabric.topograph.run/tier-0
            - network.topology.nvidia.com/leaf
            - topology.kubernetes.io/zone
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: settings, mountPath: /etc/baftd, readOnly: true}
            - {name: api, mountPath: /api, readOnly: true}
            - {name: node, mountPath: /node}
      containers:
        - name: baftd
          image: baftd
          args: [start, --foreground]
          workingDir: /node  # the daemon also reads ./baftd.toml
          env:
            - name: BAFTD_NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: control, containerPort: 7411}
            - {name: bulk, containerPort: 7412}
            - {name: http, containerPort: 7413}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 10  # a hung daemon cannot finish its writes
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            # The slots are charged to this container, not to the trainers: memory_limit, plus 1 GiB for the daemon.
            # Do not add a CPU limit: every commit of device ranks waits for a short burst on many cores.
            # For such ranks, request about one core for each 4 GB of snapshots per second.
            # The request covers replicating 3 GB every 2 s. `baftd plan` gives the cores for your job.
            requests: {cpu: 5500m, memory: 17Gi}
            limits: {memory: 17Gi}
          volumeMounts:
            - {name: run, mountPath: /run/baftd}
            - {name: slots, mountPath: /baftd/shm}
            - {name: state, mountPath: /var/lib/baftd}
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: settings, mountPath: /etc/baftd, readOnly: true}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: node, mountPath: /node, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # These three are on the host, so that they outlive the pod. Trainers mount the first two.
        - name: run
          hostPath: {path: /run/baftd, type: DirectoryOrCreate}
        - name: slots
          hostPath: {path: /dev/shm/baftd, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: /var/lib/baftd, type: DirectoryOrCreate}
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints}
        - name: settings
          configMap: {name: baftd}
        - name: secret
          secret: {secretName: baftd, defaultMode: 0400}
        - name: secrets
          emptyDir: {medium: Memory}
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        - name: node
          emptyDir: {}
        - name: tmp
          emptyDir: {}
