# The guest's own PostgreSQL on a replicated volume, behind an address of the pool. Its log is on the volume, so that it
# has the times of the containers on both nodes.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 65534}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchFields: [{key: metadata.name, operator: In, values: [server]}]}}
      containers:
        - name: db
          image: rk.local/busybox:first
          env: [{name: PATH, value: "/usr/lib/postgresql/15/bin:/bin"}, {name: PGDATA, value: /data/db}]
          command:
            - sh
            - -ec
            - |
              /usr/bin/date '+%s.%3N container started' >>/data/log
              [ -e /data/db ] || { TZ=UTC initdb --no-sync --username=postgres --locale=C --data-checksums /data/new; sync; mv /data/new /data/db; sync; }
              echo 'host all all all trust' >/data/hba
              exec postgres -h 0.0.0.0 -k '' -c hba_file=/data/hba -c jit=off -c shared_buffers=16MB -c max_wal_size=48MB -c min_wal_size=32MB \
                -c log_line_prefix='%n ' 2>>/data/log
          lifecycle: {preStop: {exec: {command: [pg_ctl, stop, --mode=fast]}}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: usr, mountPath: /usr, readOnly: true}
            - {name: usr, mountPath: /lib, subPath: lib, readOnly: true}
            - {name: usr, mountPath: /lib64, subPath: lib64, readOnly: true}
            - {name: passwd, mountPath: /etc/passwd, readOnly: true}
      volumes:
        - {name: usr, hostPath: {path: /usr}}
        - {name: passwd, hostPath: {path: /etc/passwd}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 400Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {type: LoadBalancer, loadBalancerIP: 192.168.76.100, selector: {app: db}, ports: [{port: 5432}]}
