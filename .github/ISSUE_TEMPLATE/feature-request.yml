name: Feature request
description: Propose a new feature or a change in behavior.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: Use case
      description: What do you want to do, and what prevents it today?
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: Proposal
      description: If upstream Kubernetes or k3s has this feature, link to its documentation.
  - type: textarea
    id: alternatives
    attributes:
      label: Workarounds and alternatives
