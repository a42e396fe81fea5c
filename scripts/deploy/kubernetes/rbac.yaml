# Lets an init container read its node's topology labels. The daemon itself gets no token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: baftd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: baftd-read-nodes
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: baftd-read-nodes
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: baftd-read-nodes}
subjects:
  - {kind: ServiceAccount, name: baftd}
