# rk needs no separate runtime for GPUs, but manifests written for other distributions name this RuntimeClass.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: nvidia
handler: nvidia
