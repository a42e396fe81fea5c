# An example job on two nodes, with one spare. Its namespace must allow hostPath volumes.
#
# If a JobSet or Kubeflow Trainer creates the Job, give it the same podFailurePolicy. Also add a failurePolicy rule with
# `action: FailJobSet` and `onJobFailureReasons: [PodFailurePolicy]`, or the JobSet may restart a canceled job. Neither
# controller has been run with baftd.
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  # --nnodes plus the spares. Without `completions`, no pod is replaced once one has succeeded.
  # A pod that starts after the job has finished exits after --join-timeout, and the Job completes only then. Lower this
  # number if no node is free for the spare.
  parallelism: 3
  # A trainer's OOM kill also ends `baftd run`, and counts against this limit.
  backoffLimit: 6
  # A new pod starts only after the old one has saved its last step and exited.
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # `baftd cancel` is final, even for a pod that is being preempted. The first rule that matches applies.
      - action: FailJob
        onExitCodes: {containerName: trainer, operator: In, values: [125]}
      # Preemption and node drains do not count against backoffLimit.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      # Neither does a pod that has waited in vain for other nodes.
      - action: Ignore
        onExitCodes: {operator: In, values: [75]}
  template:
    spec:
      restartPolicy: Never
      nodeSelector:
        baftd: enabled
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      # baftd knows a pod by the name of its node, so each node can have only one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  batch.kubernetes.io/job-name: train
      # Keep this above the time of a final save, which `baftd status` shows. The pod exits as soon as that is done.
      terminationGracePeriodSeconds: 600
      automountServiceAccountToken: false
      # A Service named baftd-something would add BAFTD_* variables, which baftd rejects as unknown settings.
      enableServiceLinks: false
      securityContext:
        runAsUser: 741  # the daemon's user, or one of its `clients`. Either can access every job on the node.
        runAsGroup: 741
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trainer
          image: registry.example.com/baftd-torch:1
          # Without --no-start-daemon, a pod that finds no daemon would start one that dies with the pod.
          command:
            - baftd
            - run
            - --no-start-daemon
            - --job=torch-ddp
            - --nnodes=2
            - --join-timeout=10m
            - --unattended
            - --
            - torchrun
            - --nproc-per-node=1
            - /opt/baftd/examples/distributed_torch.py
            - --steps=20000
          env:
            - {name: BAFTD_RUN_DIR, value: /run/baftd/run}
            - {name: BAFTD_SHM_DIR, value: /baftd/shm}
            # Tells a replaced pod from a new Job, which alone repeats fresh=True and applies an edited learning rate.
            - name: BAFT_LAUNCH_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: run, mountPath: /run/baftd}
            - {name: slots, mountPath: /baftd/shm}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        # These two connect the pod to its node's daemon.
        # With type Directory, the pod waits until the DaemonSet has created them.
        - name: run
          hostPath: {path: /run/baftd, type: Directory}
        - name: slots
          hostPath: {path: /dev/shm/baftd, type: Directory}
        # For NCCL and data loader workers
        - name: shm
          emptyDir: {medium: Memory}
