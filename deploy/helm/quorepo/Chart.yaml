apiVersion: v2
name: quorepo
description: Git storage that survives losing a machine
type: application
version: 0.16.0
appVersion: "0.16.0"
kubeVersion: ">=1.30.0-0"
