apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: upgradeplans.rk.io
spec:
  group: rk.io
  scope: Cluster
  names: {kind: UpgradePlan, listKind: UpgradePlanList, plural: upgradeplans, singular: upgradeplan}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Version, type: string, jsonPath: .spec.version}
    - {name: Phase, type: string, jsonPath: .status.phase}
    - {name: Upgraded, type: integer, jsonPath: .status.upgraded}
    - {name: Total, type: integer, jsonPath: .status.total}
    - {name: Message, type: string, jsonPath: .status.message}
    schema:
      openAPIV3Schema:
        description: The rk version that all machines of the cluster must run. The name must be "cluster".
        type: object
        required: [spec]
        properties:
          metadata:
            type: object
            properties:
              name: {type: string, pattern: '^cluster$'}
          spec:
            description: Any change restarts the rollout. Machines that already run the release are not restarted.
            type: object
            required: [version]
            properties:
              version:
                description: The release, such as 0.3.0.
                type: string
                maxLength: 64
                pattern: '^v?[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.-]+)?$'
              source:
                description: >-
                  Download fetches the release from the URL. Upload uses the files that `rk upgrade --from` sent.
                  Previous uses rk.previous on each machine.
                type: string
                enum: [Download, Upload, Previous]
                default: Download
              url:
                description: The directory with the files of the release. The default is the project's release.
                type: string
                maxLength: 2048
                pattern: '^https?://[^@?#\s]+$'
              executables:
                description: The SHA-256 of each architecture's uploaded executable. Set by `rk upgrade --from`.
                type: object
                maxProperties: 8
                additionalProperties: {type: string, pattern: '^[0-9a-f]{64}$'}
              batchSize:
                description: How many agents are upgraded at the same time.
                type: integer
                minimum: 1
                maximum: 1000
                default: 5
              healthTimeoutSeconds:
                description: A machine that is not healthy after this time goes back to its previous version.
                type: integer
                minimum: 10
                maximum: 3600
                default: 300
              minReadySeconds:
                description: How long a machine must be healthy on the new version before that version is installed.
                type: integer
                minimum: 0
                maximum: 3600
                default: 10
              attempt:
                description: Change this number to retry a failed plan.
                type: integer
                minimum: 0
                maximum: 1000000000
          status:
            type: object
            default: {observedGeneration: -1}
            x-kubernetes-preserve-unknown-fields: true
            properties:
              observedGeneration: {type: integer}
              phase:
                description: Pending, Distributing, UpgradingServers, UpgradingAgents, Succeeded or Failed.
                type: string
              message: {type: string, description: What the rollout waits for or why it failed.}
              upgraded: {type: integer, description: The number of machines that run the release.}
              total: {type: integer, description: The number of machines.}
              previousVersion: {type: string, description: The version that `rk upgrade rollback` returns to.}
              snapshot: {type: string, description: The snapshot from before the upgrade. A retry and a rollback keep it.}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: machineupgrades.rk.io
spec:
  group: rk.io
  scope: Cluster
  names: {kind: MachineUpgrade, listKind: MachineUpgradeList, plural: machineupgrades, singular: machineupgrade}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Role, type: string, jsonPath: .spec.role}
    - {name: Version, type: string, jsonPath: .status.version}
    - {name: Phase, type: string, jsonPath: .status.phase}
    - {name: Message, type: string, jsonPath: .status.message}
    schema:
      openAPIV3Schema:
        description: The state of one machine in the UpgradePlan. rk writes these objects.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [role]
            properties:
              role: {type: string, enum: [Server, Witness, Agent]}
          status:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              phase:
                description: Pending, Staging, Staged, Upgrading, Upgraded, Failed, Offline or Unsupported.
                type: string
              version: {type: string, description: The version that the machine runs.}
              message: {type: string}
