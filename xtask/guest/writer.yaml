# Appends rows to a file, and reports each one to the server's guest after fsync. replica-disks.sh sets CLASS and SIZE.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [server]}]}]
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchFields: [{key: metadata.name, operator: In, values: [agent]}]}}
      containers:
        - name: writer
          image: rk.local/busybox:first
          command:
            - sh
            - -ec
            - |
              start=$(date +%s)
              count=0
              while sleep 0.3; do
                [ ! -e /data/pause ] || continue
                count=$((count + 1))
                echo "row-$start-$count" | dd conv=fsync status=none >>/data/rows
                echo "row-$start-$count"
              done | nc 192.168.76.1 9000
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: CLASS, accessModes: [ReadWriteOnce], resources: {requests: {storage: SIZE}}}
