# What all four deployments have in common.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: all
spec:
  template:
    spec:
      # mtaq waits up to 30 s for transactions in progress.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Lets the pause container reap the orphans that a killed smtp-hook or smtp-auth program leaves behind.
      shareProcessNamespace: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: mtaq
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          env:
            - name: MTAQ_CONFIG
              value: /etc/mtaq/mtaq.conf
            - name: MTAQ_RABBITMQ_ADDRESS_FILE
              value: /run/secrets/mtaq/rabbitmq-address
            - name: MTAQ_DATABASE_ADDRESS_FILE
              value: /run/secrets/mtaq/database-address
            - name: MTAQ_STORAGE_ADDRESS_FILE
              value: /run/secrets/mtaq/storage-address
          volumeMounts:
            - {name: config, mountPath: /etc/mtaq, readOnly: true}
            - {name: secrets, mountPath: /run/secrets/mtaq, readOnly: true}
            - {name: data, mountPath: /var/lib/mtaq}
            - {name: run, mountPath: /run/mtaq}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap:
            name: mtaq
        - name: secrets
          secret:
            secretName: mtaq
            defaultMode: 0440
        # Mail, rules, the journal and the history are in the shared services, so a pod needs no persistent volume.
        - name: data
          emptyDir: {}
        - name: run
          emptyDir:
            medium: Memory
        # For your scripts and hooks; mtaq runs without it.
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
