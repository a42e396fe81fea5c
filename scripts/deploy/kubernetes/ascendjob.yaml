# An example MindSpore job on two Ascend 910B nodes of a MindCluster cluster. Its namespace must allow hostPath volumes.
# It follows the source of MindCluster's operator and Volcano plugin, and has not run on such a cluster.
# baftd assigns the node ranks and ignores the operator's. This file therefore mounts no rank table, and does not cover
# SuperPoD jobs with sp-block, whose logical IDs follow the operator's ranks.
apiVersion: mindxdl.gitee.com/v1
kind: AscendJob
metadata:
  name: pangu
  # Leave these out:
  # - the annotation recover-strategy, and the label subHealthyStrategy: hotSwitch. baftd refuses in-process recovery.
  #   The strategy `dump` hands msrun's workers over to TaskD.
  # - the label pod-rescheduling, which hands msrun's workers over to TaskD.
  # - the label fault-retry-times, which retries every exit status, even that of `baftd cancel`.
  labels:
    framework: mindspore
    ring-controller.atlas: ascend-910b
    # After a fault of a chip or a node, Volcano replaces all pods. With `force`, they could not save their last step.
    # Without this label, a failed node is not replaced.
    fault-scheduling: grace
spec:
  schedulerName: volcano
  successPolicy: AllWorkers
  runPolicy:
    # Every replacement of pods counts, also after a hardware fault. Restarts by `baftd run` do not.
    backoffLimit: 20
    # Once the job has failed, its other pods must not keep waiting for nodes.
    cleanPodPolicy: Running
    schedulingPolicy:
      minAvailable: 2  # --nnodes
      queue: default
  replicaSpecs:
    # The operator requires a Scheduler. It trains like a Worker, because `baftd run` assigns the node ranks.
    Scheduler:
      replicas: 1
      # Replaces a pod that a signal has ended, such as an OOM kill. Other statuses, including 125, fail the job.
      restartPolicy: ExitCode
      template: &pod
        metadata:
          labels:
            ring-controller.atlas: ascend-910b
            app.kubernetes.io/name: pangu
        spec:
          nodeSelector:
            baftd: enabled
            accelerator-type: module-910b-8
          # baftd knows a pod by the name of its node, so each node can have only one.
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels:
                      app.kubernetes.io/name: pangu
          # Keep this above the time of a final save, and below Volcano's grace-over-time, which is 900 s by default.
          terminationGracePeriodSeconds: 600
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsUser: 741  # the daemon's user, or one of its `clients`
            runAsGroup: 741
            runAsNonRoot: true
            supplementalGroups: [1000]  # HwHiAiUser, the group of the Ascend driver
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: ascend  # the operator requires this name
              # Your image with CANN, MindSpore and baftd. Its entrypoint does not run, so set CANN's variables with ENV.
              image: registry.example.com/baftd-mindspore:1
              workingDir: /work  # msrun writes its logs here
              # Volcano may take long to find a node, and the status 75 of an expired --join-timeout would fail the job.
              command:
                - baftd
                - run
                - --no-start-daemon
                - --job=pangu
                - --nnodes=2
                - --join-timeout=off
                - --unattended
                - --
                - msrun
                - --local_worker_num=8
                - /opt/baftd/examples/pangu_ascend.py
              env:
                - {name: BAFTD_RUN_DIR, value: /run/baftd/run}
                - {name: BAFTD_SHM_DIR, value: /baftd/shm}
                - {name: HOME, value: /work}
                # The AscendJob's name and UID. It tells a replaced pod from a new job, which alone repeats fresh=True.
                - name: BAFT_LAUNCH_ID
                  valueFrom:
                    fieldRef: {fieldPath: "metadata.annotations['scheduling.k8s.io/group-name']"}
                # The operator sets this only for a container that requests nothing but NPUs.
                - name: ASCEND_VISIBLE_DEVICES
                  valueFrom:
                    fieldRef: {fieldPath: "metadata.annotations['huawei.com/Ascend910']"}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop: [ALL]
              resources:
                requests: {huawei.com/Ascend910: 8, cpu: "16", memory: 64Gi}
                limits: {huawei.com/Ascend910: 8}
              volumeMounts:
                - {name: run, mountPath: /run/baftd}
                - {name: slots, mountPath: /baftd/shm}
                - {name: shm, mountPath: /dev/shm}
                - {name: work, mountPath: /work}
                - {name: driver, mountPath: /usr/local/Ascend/driver, readOnly: true}
          volumes:
            # The checkpoints in memory are on the host, so they outlive the pod.
            - name: run
              hostPath: {path: /run/baftd, type: Directory}
            - name: slots
              hostPath: {path: /dev/shm/baftd, type: Directory}
            # For dataset workers
            - name: shm
              emptyDir: {medium: Memory}
            - name: work
              emptyDir: {}
            - name: driver
              hostPath: {path: /usr/local/Ascend/driver, type: Directory}
    Worker:
      replicas: 1  # --nnodes minus one
      restartPolicy: ExitCode
      template: *pod
