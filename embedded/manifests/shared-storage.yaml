# Local volumes that pods on every node can mount. The volume's node exports it with the kernel's NFS server.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: shared
provisioner: rancher.io/local-path
parameters:
  export: nfs
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
