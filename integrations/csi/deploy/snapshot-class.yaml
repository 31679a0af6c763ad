# Needs the snapshot controller of Kubernetes and its resource types.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: pstorage
driver: csi.pstorage
deletionPolicy: Delete
