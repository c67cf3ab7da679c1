apiVersion: v2
name: tidings
description: The nodes of a tidings cluster
version: "0.1.0"
kubeVersion: ">=1.30.0-0"
