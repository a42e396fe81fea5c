apiVersion: v1
kind: Namespace
metadata:
  name: baftd
  labels:
    # The stricter levels forbid hostPath volumes.
    pod-security.kubernetes.io/enforce: privileged
