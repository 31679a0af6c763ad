apiVersion: v2
name: pstorage-csi
description: The CSI driver of pstorage. Each node must have the cluster mounted.
type: application
version: 0.10.0-dev
appVersion: 0.10.0-dev
