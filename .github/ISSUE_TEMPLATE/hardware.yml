name: Hardware report
description: Share the result of baftd selftest on a GPU, an NPU or an Arm machine, whether it passed or failed.
title: "Hardware report: "
body:
  - type: markdown
    attributes:
      value: |
        Run this in your training environment while the devices are idle:

        ```sh
        baftd selftest --json > report.json
        ```

        With PyTorch and several devices, add `--ranks` and their number.
        The report contains paths and some environment variables, so read it before you post it.
  - type: input
    id: hardware
    attributes:
      label: Hardware
      description: The model and number of devices, the CPU, and whether you ran in a container or a virtual machine.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Contents of report.json
      description: If the file is empty, paste the error message instead.
      render: json
    validations:
      required: true
  - type: textarea
    id: training
    attributes:
      label: Experience with a real job
      description: If you also trained with baftd, how large was the model, and what did `baftd check` and `baftd status` show?
