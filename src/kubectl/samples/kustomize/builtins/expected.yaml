apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: p-b-s
  namespace: home
subjects:
- kind: ServiceAccount
  name: a
  namespace: home
- kind: ServiceAccount
  name: b
  namespace: own
- kind: User
  name: u
---
apiVersion: v1
data:
  A: b
kind: ConfigMap
metadata:
  name: p-c-s-b9t2424hkf
  namespace: home
---
apiVersion: v1
data:
  A: Yg==
kind: Secret
metadata:
  labels:
    a: b
  name: p-s-s-6ftc5d8475
  namespace: own
type: Opaque
---
apiVersion: apps/v1
kind: Deployment
metadata:
  annotations:
    a: p-b-s
  name: p-first-web-s
  namespace: own
spec:
  minReadySeconds: 1
  paused: true
  replicas: 3
  revisionHistoryLimit: 2
  template:
    spec:
      containers:
      - image: nginx:v2
        name: c
