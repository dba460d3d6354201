apiVersion: v2
name: dq
description: Replicated SQLite, as a cluster of dq servers or of a service that embeds dq
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.30.0-0"
