apiVersion: v1
data:
  PREFIX: ""
kind: ConfigMap
metadata:
  name: c-kd75bg895g
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    prefix: ""
  name: p
spec:
  containers:
  - image: i
    name: c
