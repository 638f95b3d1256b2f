# Never scheduled: a template for `kubectl create job --from`. Restores a backup onto the volume of dos-0, if that is unused.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dos-restore
spec:
  schedule: "@yearly"
  suspend: true
  jobTemplate:
    spec:
      backoffLimit: 2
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
            - name: restore
              image: dos-cluster
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              command:
                - sh
                - -c
                - >-
                  [ ! -e /run/key/backup.key ] || OPTIONS="--key-file /run/key/backup.key $OPTIONS";
                  exec dos-cluster --timeout 1m backup restore "$BACKUP_URL" ${BACKUP_NAME:+--backup "$BACKUP_NAME"}
                  --data-dir /var/lib/dos-cluster/data --retire-old-cluster ${SURVIVORS:+--survivors "$SURVIVORS"} $OPTIONS
              envFrom:
                - secretRef: {name: dos-s3}
              resources:
                requests: {cpu: 200m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: data, mountPath: /var/lib/dos-cluster}
                - {name: key, mountPath: /run/key, readOnly: true}
          volumes:
            - name: key
              secret: {secretName: dos-backup-key, defaultMode: 0440, optional: true}
            - name: data
              persistentVolumeClaim: {claimName: data-dos-0}
