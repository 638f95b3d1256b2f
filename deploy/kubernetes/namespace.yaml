apiVersion: v1
kind: Namespace
metadata:
  name: dos-cluster
  # The servers' claims, and so all files, would go with the namespace.
  annotations: {argocd.argoproj.io/sync-options: "Delete=false,Prune=false"}
  labels:
    dos-cluster/keep: "true"
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
