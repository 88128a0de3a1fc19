apiVersion: v2
name: regent
description: The operator of Regent, a failover coordinator for PostgreSQL
type: application
version: 0.4.0
appVersion: 0.4.0
# This version is required for the sidecar container in database pods, and for the CEL rules in the CRDs.
kubeVersion: ">=1.29.0-0"
keywords: [postgresql, failover, operator]
