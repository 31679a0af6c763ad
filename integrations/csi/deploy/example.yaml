# A class, and a claim for each kind of volume.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: pstorage
provisioner: csi.pstorage
allowVolumeExpansion: true
parameters:
  replicas: "3:2"
  tier: "0"
  iops-limit: "10000"
  bandwidth-limit: 500M
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: file-system
spec:
  storageClassName: pstorage
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: block-device
spec:
  storageClassName: pstorage
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shared-directory
spec:
  storageClassName: pstorage
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi}
