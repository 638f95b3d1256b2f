# Three servers with mutual TLS. src/docs/kubernetes.md has the Secrets that they need, and how to grow, shrink and restore.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: dos-cluster
images:
  # Built from deploy/Containerfile, and pushed to your registry.
  - name: dos-cluster
    newName: registry.example/dos-cluster
    newTag: 0.8.0
resources:
  - namespace.yaml
  - servers.yaml
  - init.yaml
  - backup.yaml
  - restore.yaml
