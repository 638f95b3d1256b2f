apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node, namespace: dos-csi}
spec:
  # The mounts of a node end with this pod, so it is replaced by hand, after a drain.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: dos-csi-node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dos-csi-node}
      annotations: {cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      # Longer than --stop-timeout, which should be longer than the grace period of any pod with a volume.
      terminationGracePeriodSeconds: 75
      serviceAccountName: node
      priorityClassName: system-node-critical
      enableServiceLinks: false
      tolerations: [{operator: Exists}]
      # So `run` sees that a process which waits in fsync was killed, and can freeze the pods, and the driver sees which containers use a mount.
      hostPID: true
      containers:
        - name: node
          image: dos-cluster
          command: [dos-csi, node, --stop-timeout=1m]
          securityContext: {privileged: true, runAsUser: 0, readOnlyRootFilesystem: true}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: DOS_CLUSTER_ENDPOINTS, value: dos.dos-cluster.svc}
            - {name: DOS_CLUSTER_IDENTITY, value: /run/certs/csi.pem}
          # No limits: a throttled `run` delays every fsync, and a kill for memory ends the node's mounts.
          resources:
            requests: {cpu: 200m, memory: 256Mi}
          volumeMounts:
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
            - {name: registry, mountPath: /var/lib/kubelet/plugins_registry}
            - {name: copies, mountPath: /var/lib/dos-csi}
            - {name: certs, mountPath: /run/certs, readOnly: true}
      volumes:
        - name: pods
          hostPath: {path: /var/lib/kubelet/pods, type: Directory}
        - name: registry
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: copies
          hostPath: {path: /var/lib/dos-csi, type: DirectoryOrCreate}
        - name: certs
          secret: {secretName: dos-csi, defaultMode: 0400}
