apiVersion: v2
name: decoupled-diloco
description: A Decoupled DiLoCo training run (its hub, its learners, or both)
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.31.0-0" # pod failure policies and elastic indexed Jobs
