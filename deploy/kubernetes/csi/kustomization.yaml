# The storage class `dos`, for the servers of the folder above. src/docs/kubernetes.md has the Secret that it needs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
images:
  # The same image as the servers'.
  - name: dos-cluster
    newName: registry.example/dos-cluster
    newTag: 0.8.0
resources:
  - class.yaml
  - rbac.yaml
  - controller.yaml
  - node.yaml
