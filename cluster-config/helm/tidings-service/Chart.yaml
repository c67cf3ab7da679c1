apiVersion: v2
name: tidings-service
description: Service instances that connect to a tidings cluster
version: "0.1.0"
kubeVersion: ">=1.30.0-0"
