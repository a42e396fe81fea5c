# The daemons and Redis. Create the Secret first; see docs/deployment.md. job.yaml is applied separately.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: baftd
resources:
  - namespace.yaml
  - resource-quota.yaml
  - rbac.yaml
  - daemonset.yaml
  - redis.yaml
  - checkpoints.yaml
  - network-policy.yaml
# The ConfigMap's name includes a hash, so a change of settings restarts the daemons one at a time.
configMapGenerator:
  - name: baftd
    files:
      - baftd.toml
      - node_domain.py
images:
  - name: baftd
    newName: registry.example.com/baftd
    newTag: "1"
