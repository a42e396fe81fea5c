# Outside kube-system, GKE admits pods of a system priority class only if a quota of their namespace names that class.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: baftd-critical-pods
spec:
  hard:
    pods: "1000000"  # one per node; not meant as a limit
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [system-node-critical]
