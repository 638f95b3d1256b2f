# Forms the cluster once the three servers run. Changes nothing if it is formed already.
apiVersion: batch/v1
kind: Job
metadata:
  name: dos-init
  # Argo CD would else make it again whenever it is gone.
  annotations: {argocd.argoproj.io/hook: Sync}
spec:
  activeDeadlineSeconds: 3600
  # A Job cannot be changed, so it must be gone before a new image is applied.
  ttlSecondsAfterFinished: 60
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: dos-cluster
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - sh
            - -c
            - until dos-cluster init || dos-cluster --timeout 2s job list; do sleep 1; done
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOS_CLUSTER_ENDPOINTS
              value: dos-0.dos.$(NAMESPACE).svc,dos-1.dos.$(NAMESPACE).svc,dos-2.dos.$(NAMESPACE).svc
            - {name: DOS_CLUSTER_IDENTITY, value: /run/certs}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: certs, mountPath: /run/certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: dos-server, defaultMode: 0440}
