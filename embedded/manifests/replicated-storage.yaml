# Volumes with a synchronous replica on a second node. Both nodes need drbd-utils.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: replicated
provisioner: rk.io/replicated
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
