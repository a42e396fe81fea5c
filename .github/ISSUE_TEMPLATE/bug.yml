name: Bug report
description: Something failed, hung or resumed with the wrong state.
body:
  - type: markdown
    attributes:
      value: >
        Remove passwords, and any host names or paths that are private, from what you paste.
        For a vulnerability, follow the security policy instead of using this form.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: reproduce
    attributes:
      label: How to reproduce it
      description: Give the launch command and, if you can, a small script. Does it happen every time?
    validations:
      required: true
  - type: input
    id: job
    attributes:
      label: Job
      description: The framework and its version, the devices, the numbers of nodes and ranks, and the size of the state.
  - type: textarea
    id: environment
    attributes:
      label: Output of `baftd version` and `baftd doctor`
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: >
        The trainer's and the daemon's messages around the failure, and the output of `baftd status`.
        If a resumed run differs, add the output of `baftd check -- YOUR COMMAND`.
      render: text
