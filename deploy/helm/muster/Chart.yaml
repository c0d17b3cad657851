apiVersion: v2
name: muster
description: A realtime server for fleets of AI agents
type: application
version: 0.3.0
appVersion: 0.3.0
# The pods pause before SIGTERM with `preStop.sleep`, which older versions do not enable.
kubeVersion: ">=1.30.0-0"
