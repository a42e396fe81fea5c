# One Redis server. Training continues while it restarts; see docs/clusters.md#redis for failover with Sentinel.
apiVersion: v1
kind: Service
metadata:
  name: redis
spec:
  # Not headless: the name must resolve while the pod is down, so that daemons can start.
  selector:
    app.kubernetes.io/name: baftd-redis
  ports:
    - {name: redis, port: 6379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: redis
spec:
  serviceName: redis
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: baftd-redis
  template:
    metadata:
      labels:
        app.kubernetes.io/name: baftd-redis
    spec:
      # No spare can take over without Redis, so prefer a node that does not train.
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: baftd, operator: DoesNotExist}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: redis
          image: redis:7.2
          # The configuration goes through stdin, which keeps the password off the command line.
          command:
            - sh
            - -ec
            - |
              exec redis-server - <<EOF
              port 0
              tls-port 6379
              tls-cert-file /tls/redis-key.pem
              tls-key-file /tls/redis-key.pem
              tls-auth-clients no
              dir /data
              appendonly yes
              maxmemory-policy noeviction
              requirepass $REDISCLI_AUTH
              EOF
          env:
            - name: REDISCLI_AUTH
              valueFrom:
                secretKeyRef: {name: baftd, key: redis-password}
          ports:
            - {name: redis, containerPort: 6379}
          livenessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            exec:
              command: [sh, -c, redis-cli --tls --cacert /tls/redis-ca.pem ping | grep -qx PONG]
            periodSeconds: 2
            timeoutSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: baftd
            defaultMode: 0440
            items:
              - {key: redis-key.pem, path: redis-key.pem}
              - {key: redis-ca.pem, path: redis-ca.pem}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
