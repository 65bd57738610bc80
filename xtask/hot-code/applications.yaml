# The applications of workload.sh. They use the features that most clusters use.
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data: {index.html: hello}
---
apiVersion: v1
kind: Secret
metadata: {name: web}
stringData: {PASSWORD: example}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - {name: init, image: "rk.local/busybox:hot-code", command: [uname]}
      containers:
        - name: web
          image: rk.local/busybox:hot-code
          command: [httpd, -f, -v, -p, "8080", -h, /www]
          ports: [{name: http, containerPort: 8080}]
          env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          envFrom: [{secretRef: {name: web}}]
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          readinessProbe: {httpGet: {port: http}, periodSeconds: 2, timeoutSeconds: 10}
          livenessProbe: {tcpSocket: {port: http}, timeoutSeconds: 10}
          volumeMounts:
            - {name: pages, mountPath: /www}
            - {name: secret, mountPath: /secret}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - {name: pages, configMap: {name: web}}
        - {name: secret, secret: {secretName: web}}
        - {name: temporary, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
    - host: web.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8080}}}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: web}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: database
          image: rk.local/busybox:hot-code
          command: [tail, -f, /dev/null]
          readinessProbe: {exec: {command: [touch, /data/ready]}, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database}
spec:
  podSelector: {matchLabels: {app: database}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: collector}
spec:
  selector: {matchLabels: {app: collector}}
  template:
    metadata: {labels: {app: collector}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: collector
          image: rk.local/busybox:hot-code
          command: [sh, -c, "while busybox sleep 5; do nslookup web.default.svc.cluster.local; done"]
---
apiVersion: batch/v1
kind: Job
metadata: {name: client}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - {name: client, image: "rk.local/busybox:hot-code", command: [cat, /etc/resolv.conf]}
