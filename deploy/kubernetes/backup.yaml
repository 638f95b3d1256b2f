# Makes a backup in S3, proves that it restores, and only then removes old ones.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dos-backup
spec:
  schedule: 15 3 * * *
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 72000
      # The scratch volume goes with the pod.
      ttlSecondsAfterFinished: 3600
      # Without its Secrets it fails at once, and is not repeated.
      podFailurePolicy:
        rules: [{action: FailJob, onExitCodes: {operator: In, values: [78]}}]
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
            - name: backup
              image: dos-cluster
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              command:
                - sh
                - -ec
                - |
                  [ -n "$BACKUP_URL" ] && [ -e "$DOS_CLUSTER_IDENTITY" ] ||
                    { echo 'no backup is made: create the Secrets dos-s3 and dos-backup, or suspend this CronJob' >&2; exit 78; }
                  # Without a key, only a prefix that has unencrypted backups already is accepted.
                  [ ! -e /run/key/backup.key ] || OPTIONS="--key-file /run/key/backup.key $OPTIONS"
                  trap 'kill $!; wait; exit 143' TERM
                  backup() { dos-cluster --timeout 1m backup "$@" "$BACKUP_URL" $OPTIONS & wait $!; }
                  backup create
                  backup verify --restore --scratch /var/tmp
                  backup prune --keep-daily 7 --keep-weekly 4
              envFrom:
                - secretRef: {name: dos-s3, optional: true}
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - name: DOS_CLUSTER_ENDPOINTS
                  value: dos.$(NAMESPACE).svc
                - {name: DOS_CLUSTER_IDENTITY, value: /run/certs/backup.pem}
              resources:
                requests: {cpu: 200m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: certs, mountPath: /run/certs, readOnly: true}
                - {name: key, mountPath: /run/key, readOnly: true}
                - {name: scratch, mountPath: /var/tmp}
          volumes:
            - name: certs
              secret: {secretName: dos-backup, defaultMode: 0440, optional: true}
            - name: key
              secret: {secretName: dos-backup-key, defaultMode: 0440, optional: true}
            # For the backup, and twice the largest worker.
            - name: scratch
              ephemeral:
                volumeClaimTemplate:
                  spec:
                    accessModes: [ReadWriteOnce]
                    resources:
                      requests: {storage: 60Gi}
