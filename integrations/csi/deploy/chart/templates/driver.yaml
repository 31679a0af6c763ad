apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.pstorage
spec:
  attachRequired: true # Detaching is what fences a dead node.
  fsGroupPolicy: File # The driver applies the group, not the kubelet.
  volumeLifecycleModes: [Persistent]
