# The daemons and Redis. Create the Secret first; see docs/deployment.md. The example jobs are applied separately.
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
# A daemon gets changed settings, like a changed image, when you delete its pod.
configMapGenerator:
  - name: baftd
    files:
      - baftd.toml
      - node_domain.py
images:
  - name: baftd
    newName: registry.example.com/baftd
    newTag: "1"
