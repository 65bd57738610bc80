name: Bug report
description: Report something that does not work as documented, or not as in upstream Kubernetes.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report a vulnerability here. Use **Report a vulnerability** on the repository's **Security** tab.

        > [!WARNING]
        > Issues are public. Command output, logs and manifests can contain host names, IP addresses, user names and
        > credentials. Read them before you post them. Never post a join token, a kubeconfig, a Secret, a snapshot or
        > the data directory.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Include the commands and the smallest manifest that shows the problem.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `rk --version`. If the nodes run different versions, list each version.
    validations:
      required: true
  - type: textarea
    id: cluster
    attributes:
      label: Cluster
      description: The number of servers and agents, the Linux distribution, the CPU architecture and rk's flags.
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Preflight checks
      description: The output of `sudo rk check` on the affected machine.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Status and logs
      description: >-
        The output of `sudo rk status` on a server, and the log from the time of the problem: `journalctl -u rk` on a
        server, or `journalctl -u rk-agent` on an agent.
      render: text
