# The durable tier. It needs a storage class that all nodes can mount, such as NFS, CephFS or Lustre.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 500Gi
