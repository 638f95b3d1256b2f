apiVersion: v1
kind: Namespace
metadata:
  name: dos-csi
  labels:
    # The driver on the nodes mounts file systems.
    pod-security.kubernetes.io/enforce: privileged
---
# GKE admits pods with these priorities only in a namespace that has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata: {name: critical-pods, namespace: dos-csi}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: node, namespace: dos-csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: dos-csi-node}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: dos-csi-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dos-csi-node}
subjects: [{kind: ServiceAccount, name: node, namespace: dos-csi}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: dos-csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: dos-csi-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [list, watch]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
  # To evict pods, and to label a lost node.
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, delete]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: dos-csi-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dos-csi-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: dos-csi}]
---
# To see that the kubelet of a lost node is back.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: dos-csi-controller, namespace: kube-node-lease}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: dos-csi-controller, namespace: kube-node-lease}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: dos-csi-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: dos-csi}]
