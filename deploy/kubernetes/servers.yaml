apiVersion: v1
kind: Service
metadata:
  name: dos
spec:
  clusterIP: None
  # A server is ready only once it has found the others, by these names.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: dos-cluster}
  ports:
    - {name: client, port: 7420}
    - {name: peer, port: 7421}
    - {name: http, port: 7422}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dos
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: dos-cluster}
---
# Preemption ignores the budget above. This is the highest priority that is not the system's.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: dos-cluster
value: 1000000000
description: The servers of dos-cluster, without which no volume of the class dos works.
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dos
spec:
  serviceName: dos
  replicas: 3
  # No server is ready without a majority, so none may wait for the one before it.
  podManagementPolicy: Parallel
  # A rolling update would stop a second server while one is down. Evictions ask the budget above.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: dos-cluster}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dos-cluster}
    spec:
      priorityClassName: dos-cluster
      nodeSelector: {kubernetes.io/os: linux}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: dos-cluster}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: dos-cluster}
      containers:
        - name: server
          image: dos-cluster
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - dos-cluster
            - serve
            # Below the volume's root, which belongs to root and cannot be made private.
            - --data-dir=/var/lib/dos-cluster/data
            - --certs=/run/certs
            - --listen=[::]:7420
            - --peer-listen=[::]:7421
            - --http-listen=[::]:7422
            - --advertise=$(POD).dos.$(NAMESPACE).svc:7420
            - --advertise-peer=$(POD).dos.$(NAMESPACE).svc:7421
            - --advertise-http=$(POD).dos.$(NAMESPACE).svc:7422
            - --log-format=json
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOS_CLUSTER_MEMORY_BYTES
              valueFrom: {resourceFieldRef: {resource: limits.memory}}
            # For commands under `kubectl exec`.
            - {name: DOS_CLUSTER_IDENTITY, value: /run/certs}
          ports:
            - {name: client, containerPort: 7420}
            - {name: peer, containerPort: 7421}
            - {name: http, containerPort: 7422}
          # No CPU limit: a throttled leader delays every append.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 300
          # Never /readyz: a restart does not bring a majority back.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            # For up to 30 s, DNS gives the others the address of the pod before.
            initialDelaySeconds: 35
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/dos-cluster}
            - {name: certs, mountPath: /run/certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: dos-server, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # For about 4 GiB of files in all: see "Size the disks" in src/docs/kubernetes.md.
          requests: {storage: 20Gi}
