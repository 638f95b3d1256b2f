apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: dos-csi}
spec:
  # Both are at work, on different nodes, so that one is left when a node is lost.
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: dos-csi-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dos-csi-controller}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: dos-csi-controller}
      containers:
        - name: controller
          image: dos-cluster
          command: [dos-csi, controller]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - {name: DOS_CLUSTER_ENDPOINTS, value: dos.dos-cluster.svc}
            - {name: DOS_CLUSTER_IDENTITY, value: /run/certs/csi.pem}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          volumeMounts:
            - {name: certs, mountPath: /run/certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: dos-csi, defaultMode: 0440}
