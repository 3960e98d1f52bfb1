apiVersion: v2
name: claimlock
description: Idempotency keys and locks over gRPC
type: application
version: 0.8.0
appVersion: 0.8.0
# gRPC probes and unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"
home: https://github.com/claimlock/claimlock
