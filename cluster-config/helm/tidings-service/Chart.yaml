apiVersion: v2
name: tidings-service
description: The instances of a service that uses a tidings cluster
version: "0.1.0"
kubeVersion: ">=1.30.0-0"
