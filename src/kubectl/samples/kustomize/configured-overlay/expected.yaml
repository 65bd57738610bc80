apiVersion: v1
kind: ConfigMap
metadata:
  annotations:
    host: x-x-site
  name: x-c
---
apiVersion: own.test/v1
kind: Site
metadata:
  name: x-x-site
