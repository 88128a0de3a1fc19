apiVersion: v2
name: regent
description: The operator of Regent, a failover coordinator for PostgreSQL
type: application
version: 0.4.0
appVersion: 0.4.0
# Database pods have a sidecar container, and the resources' schemas have CEL rules.
kubeVersion: ">=1.29.0-0"
keywords: [postgresql, failover, operator]
