apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: own}
spec: {template: {spec: {containers: [{name: c, image: nginx}]}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: b}
subjects: [{kind: ServiceAccount, name: a}, {kind: ServiceAccount, name: b, namespace: own}, {kind: User, name: u}]
