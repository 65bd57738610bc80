apiVersion: apps/v1
kind: DaemonSet
metadata: {name: peer}
spec:
  selector:
    matchLabels: {app: peer}
  template:
    metadata:
      labels: {app: peer}
    spec:
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: peer
        image: rk.local/busybox:first
        imagePullPolicy: Never
        command: [sh, -c, "uname -m >/machine; cat /machine; exec httpd -f -p 8080 -h /"]
