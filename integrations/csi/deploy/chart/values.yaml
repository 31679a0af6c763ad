# With these defaults the chart installs the same as ../driver.yaml. See docs/admin-guide/kubernetes.md.
image:
  repository: localhost/pstorage-csi
  tag: "" # The default is the chart's version.
  pullSecrets: []

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.9.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0

kubeletDir: /var/lib/kubelet
# On each node, this directory has the mount points `cluster` and `handover`.
mountsDir: /var/lib/pstorage-csi

controller:
  replicas: 2 # The one on a dead node can't detach that node's volumes.
  nodeSelector: {} # Its nodes must not be confined by --path.
  tolerations: []

node:
  ublk: true # Where the kernel has it, and pstorage-volumed runs.
  nodeSelector: {}
  tolerations:
    - operator: Exists

# For example:
#   pstorage:
#     default: true
#     parameters: {replicas: "3:2", iops-limit: 10000, encryption-key: tenant1}
#     keySecret: keys
#     mountOptions: [discard]
#     reclaimPolicy: Retain
storageClasses: {}

# The name of a VolumeSnapshotClass to create. It needs the snapshot controller of Kubernetes.
snapshotClass: ""

# Lets claims change their replicas, tier and limits while they are in use. Kubernetes 1.31 to 1.33 need the feature gate
# VolumeAttributesClass and the API storage.k8s.io/v1beta1.
volumeAttributesClass:
  enabled: false
  # The classes to create, with their parameters. For example:
  #   gold: {replicas: "3:2", iops-limit: 20000}
  classes: {}
  # From Kubernetes 1.34 on these replace two of the sidecars above, which know only the beta API.
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.0.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.0.0
