apiVersion: v1
kind: ConfigMap
metadata:
  annotations:
    host: x-site
  name: c
---
apiVersion: own.test/v1
kind: Site
metadata:
  name: x-site
