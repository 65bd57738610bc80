apiVersion: v1
kind: Secret
metadata: {name: web}
stringData: {password: secret-value}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 16Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: web
        image: rk.local/busybox:first
        imagePullPolicy: Never
        command: [sh, -c, "echo web started; exec httpd -f -p 8080 -h /www"]
        resources:
          limits: {memory: 128Mi}
        volumeMounts:
        - {name: data, mountPath: /www/data}
        - {name: secret, mountPath: /www/secret}
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: web}
      - name: secret
        secret: {secretName: web}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports:
  - {port: 80, targetPort: 8080, nodePort: 30081}
