name: GPU report
description: Tell us how the project runs on your GPU, whether it works or not.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: >-
        The commands are explained in docs/train/gpu-report.md. A partial report is welcome.
        Do not paste invitations (`dd1_...`), keys or tokens.
  - type: input
    id: hardware
    attributes:
      label: Hardware
      description: GPUs, driver, CPU cores and operating system.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Device check
      description: The output of `diloco --version` and `diloco doctor --device auto`.
      render: text
    validations:
      required: true
  - type: textarea
    id: tests
    attributes:
      label: Tests
      description: The last lines of `make test-gpu`, and the first failure, if any.
      render: text
  - type: textarea
    id: timing
    attributes:
      label: Timing
      description: The output of the benchmark, and the summary of each run.
      render: text
  - type: textarea
    id: own-job
    attributes:
      label: Your own job
      description: Its command, and its time and validation loss, both alone and in a run.
